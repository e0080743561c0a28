"""`make test` imports only files with quick tests, and covers every folder of the source."""

from support.suites import ROOT, has_quick_tests


def test_slow_files_are_recognized_without_importing_them(tmp_path):
    path = tmp_path / "test_example.py"
    for text, expected in [
        ("@pytest.mark.slow\ndef test_a(): ...\ndef test_b(): ...", True),
        ("import torch\npytestmark = pytest.mark.slow", False),
        ("pytestmark = [\n    pytest.mark.compat,\n    pytest.mark.slow,\n]", False),
        ("pytestmark = pytest.mark.compat\n@pytest.mark.slow\ndef test_a(): ...", True),
        ("pytestmark = pytest.mark.slow\n@pytest.mark.quick\ndef test_a(): ...", True),
    ]:
        path.write_text(text, "utf-8")
        assert has_quick_tests(path) == expected


def test_packages_have_a_quick_test_file():
    packages = {path.parent.name for path in ROOT.glob("src/asgrad/*/__init__.py")}
    with_quick_file = {
        path.relative_to(ROOT).parts[1]
        for path in ROOT.glob("tests/**/test_*.py")
        if has_quick_tests(path)
    }
    assert packages - with_quick_file == {"serving"}  # its tests need PyTorch, Ray or Flower
