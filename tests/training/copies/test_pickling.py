"""The user's modules travel by value, and libraries by name."""

import copy
import importlib
import json
import linecache
import pickle
import subprocess
import sys
import traceback

import cloudpickle
import pytest

from asgrad._base.plugins import _execute
from asgrad.errors import AsgradError
from asgrad.training.copies.pickling import Sender, load
from asgrad.training.copies.secret_variables import WithheldText
from asgrad.training.copies.sent_modules import list_sent_modules


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes and imports a module."""
    names = []

    def write_module(name, source="", folder=tmp_path):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(folder)
        names.append(name)
        return importlib.import_module(name)

    yield write_module
    for name in names:
        del sys.modules[name]


def dump(value):
    return Sender(cloudpickle, [value]).dump("it", [value])


def test_module_and_its_functions_share_their_variables(write):
    """This rests on `globals_ref`, which cloudpickle does not document."""
    original = write("sent_counter", "K = 1\ndef read(): return K")
    original.K = 2
    read, module = load(dump((original.read, original)), 0)[0]
    assert read() == 2
    module.K = 3
    assert (read(), original.read()) == (3, 2)
    assert read.__code__.co_filename == original.__file__
    assert "sent_counter" not in cloudpickle.list_registry_pickle_by_value()


def test_tracebacks_of_copies_and_plugins_do_not_warn(write, tmp_path):
    """Python 3.15 warns of a module whose `__spec__` is None."""
    (copied,) = load(dump(write("sent_failure", "def fail(): 1 / 0").fail), 0)
    (tmp_path / "broken.py").write_text("1 / 0")
    for call in (copied, lambda: _execute(tmp_path / "broken.py", b"1 / 0")):
        linecache.clearcache()
        with pytest.raises((ZeroDivisionError, AsgradError)) as caught:
            call()
        assert "1 / 0" in "".join(traceback.format_exception(caught.value))


@pytest.mark.slow
def test_copies_of_compiled_functions_are_cached_and_do_not_run_the_file(write, tmp_path):
    source = """
import numba
import asgrad as ag
print("the file runs")
helper = numba.njit(lambda: 3)
@numba.njit(cache=True)
def plain(): return helper()
@ag.kernels.inlined
def kernel(): return 4
def report(): return plain() + kernel(), len(plain.stats.cache_hits), len(kernel.stats.cache_hits)
"""
    study = write("sent_kernels", source)
    assert study.report() == (7, 0, 0)  # caches code that names the module
    script = "import pickle, sys\nfrom asgrad.training.copies.pickling import load\n"
    script += "print(*load(pickle.load(sys.stdin.buffer), 0)[0]())"
    command, sent = [sys.executable, "-c", script], pickle.dumps(dump(study.report))
    for expected in (b"7 0 0", b"7 1 1"):
        assert subprocess.check_output(command, input=sent).strip() == expected


def test_only_the_variables_that_the_code_reads_are_sent(write, monkeypatch):
    monkeypatch.setenv("STUDY_TOKEN", "made-up")
    write("sent_notify", "import os\nTOKEN = os.environ['STUDY_TOKEN']")
    source = "from os import environ\nfrom sent_notify import TOKEN\n"
    study = write("sent_study", f"{source}def count(): return len(environ)\nleak = lambda: TOKEN")
    assert b"made-up" not in pickle.dumps(dump(study.count))
    assert b"made-up" in pickle.dumps(dump(study.leak))


@pytest.mark.parametrize(
    "line",
    [
        "API_TOKEN = 'made-up'",
        "API_TOKEN: str = 'made-up'",
        "password = b'made-up'",
        "API_KEYS = {'hub': ['made-up']}",
        "SERVICES = [{'host': 'hub', 'secret': 'made-up'}]",
        "DATABASE = 'postgresql://me:made-up@localhost/runs'",
        "import types; client = types.SimpleNamespace(api_key='made-up')",
        "import collections; login = collections.namedtuple('Login', 'pwd')('made-up')",
        "class Hub: token = 'made-up'",
        "class Base: token = 'made-up'\nclass Production(Base): debug = False",
        "NAMES = {'made-up': 1}.keys()",
        "DB_PASS = 'made-up'",
        "DSN = 'host=db user=me password=made-up'",
        "_hub = {'made-up': 1}",
        "NESTED = [[[[[['made-up']]]]]]",
        "LONG = [0] * 20_000 + ['made-up']",
        "import pathlib; KEY_FILE = pathlib.Path('made-up')",
        "import numpy; WORDS = numpy.array([b'made-up'])",
        "import collections; QUEUE = collections.deque(['made-up'])",
        "import functools; connect = functools.partial(dict, dsn='made-up')",
        "import collections; send = collections.UserDict(dsn='made-up').get",
        "look_up = {'dsn': 'made-up'}.get",
        "import dataclasses; hub = dataclasses.make_dataclass('Hub', 'a', slots=True)('made-up')",
        "import types; hub = types.SimpleNamespace(); hub.hub, hub.dsn = hub, ['made-up']",
        "TOKEN = 'made-up'\ndef upload(): return TOKEN",
        "TOKEN = 'made-up'\ndef upload(): return TOKEN\ndef main(): upload()",
        "TOKEN = 'made-up'\ndef upload(token=TOKEN): pass",
        "TOKEN = 'made-up'\ndef upload(*, token=TOKEN): pass",
        "TOKEN = 'made-up'\ndef upload(settings): return settings.TOKEN",
        "TOKEN = 'made-up'\nclass Hub:\n def __init__(self): self.token = TOKEN",
        "import functools; TOKEN = 'made-up'\n@functools.cache\ndef log_in(): return TOKEN",
        "import numba; TOKEN = 'made-up'\n@numba.njit\ndef count(): return len(TOKEN)",
        "upload = (lambda token: lambda: token)('made-up')",
    ],
)
def test_text_that_no_code_names_stays_here(line, write):
    write("sent_settings", f"SCALE, MAX_TOKENS = 2, 5\n{line}")
    study = write("sent_study", "import sent_settings\ndef read(): return vars(sent_settings)")
    sender = Sender(cloudpickle, [study.read])
    pickled = sender.dump("it", [study.read, sender.definitions])
    assert b"made-up" not in pickled.data
    variables = load(pickled, 0)[0]()
    assert [variables[name] for name in ("SCALE", "MAX_TOKENS")] == [2, 5]


def test_numbers_and_code_can_be_looked_up_by_a_computed_name(write):
    source = """
import abc, dataclasses, functools, numpy
from math import sqrt
from logging import Formatter  # its attributes hold text, but it is not copied
from numpy import tanh
SHARD_0, RATES = (numpy.ones(20_000), None), {1: [0.5]}
@functools.cache
def cached(): pass
@dataclasses.dataclass
class Model(abc.ABC):
    'The docstring is part of the code.'
    width: int = 3
    area = property(lambda self: self.width**2)
    make = classmethod(lambda cls: cls())
small = Model(2)
"""
    (copied,) = load(dump(original := write("sent_models", source)), 0)
    assert {name for name in vars(original) if not name.startswith("__")} <= vars(copied).keys()
    assert not any(isinstance(value, WithheldText) for value in vars(copied).values())
    assert (copied.small.area, copied.Model.make().area, copied.RATES) == (4, 9, {1: [0.5]})


@pytest.mark.parametrize(
    "body",
    [
        "sent_settings.PAD_TOKEN",
        "(lambda: sent_settings.PAD_TOKEN)()",
        "getattr(sent_settings, 'PAD_TOKEN', None)",
        "[vars(sent_settings)[name] for name in ('PAD_TOKEN', 'SCALE')][0]",
    ],
)
def test_secret_that_code_names_is_sent(body, write):
    settings = write("sent_settings", "SCALE, PAD_TOKEN, API_TOKEN = 2, '<pad>', 'made-up'")
    study = write("sent_study", f"import sent_settings\ndef read(): return {body}")
    pickled = dump((settings, study.read))  # the module comes before the code
    assert b"made-up" not in pickled.data
    assert load(pickled, 0)[0][1]() == "<pad>"


def test_function_brings_its_text_only_if_code_names_it(write):
    write("sent_names", "PREFIX = 'made-up'")
    source = """
import sent_names
PAD, TOKEN = '<pad>', 'made-up'
def first(): return sent_self.second()
def second(): return PAD
def spare(): return PAD * 2
def upload(): return TOKEN
def get_path(): return f'{sent_names.PREFIX}/runs'
import sent_self
"""
    helpers = write("sent_self", source)
    study = write("sent_study", "import sent_self\ndef read(): return sent_self.first()")
    pickled = dump((helpers, study.read))
    assert b"made-up" not in pickled.data
    copied, read = load(pickled, 0)[0]
    assert (read(), copied.spare()) == ("<pad>", "<pad><pad>")
    for name in "upload", "get_path":
        with pytest.raises(AsgradError, match=rf"Refer to it as sent_self\.{name}"):
            getattr(copied, name)()
    assert load(dump((helpers, helpers.upload)), 0)[0][0].upload() == "made-up"


def test_using_a_withheld_secret_raises_despite_a_default(write):
    (plain,) = load(dump(write("sent_plain", "API_TOKEN = 'made-up'")), 0)
    (lazy,) = load(dump(write("sent_lazy", "KEY = 'made-up'\n__getattr__ = str.upper")), 0)
    with pytest.raises(AsgradError, match=r"sent_plain\.API_TOKEN was not sent"):
        bool(getattr(plain, "API_TOKEN", None))
    assert not hasattr(plain, "other")
    assert lazy.other == "OTHER"


@pytest.mark.parametrize(
    "use",
    [
        lambda value: value == "relu",
        lambda value: value != "relu",
        lambda value: value in ("relu", "tanh"),
        lambda value: {"tanh": 1}.get(value),
        lambda value: "tan" in value,
        lambda value: "nn." + value,
        lambda value: value.lower(),
    ],
)
def test_no_default_replaces_text_among_collected_settings(use, write):
    (config,) = load(dump(write("sent_config", "WIDTH, ACTIVATION = 3, 'tanh'")), 0)
    for found in (vars(config), {name: getattr(config, name) for name in dir(config)}):
        settings = {k: v for k, v in found.items() if isinstance(v, int | str) and not callable(v)}
        assert copy.deepcopy(settings)["WIDTH"] == 3
        assert f"{settings['ACTIVATION']}" == "<sent_config.ACTIVATION, which was not sent>"
        with pytest.raises(AsgradError, match=r"Refer to it as sent_config\.ACTIVATION"):
            use(settings.get("ACTIVATION", "relu"))


def test_calling_a_withheld_class_says_how_to_send_it(write):
    (models,) = load(dump(write("sent_zoo", "class Net: activation = 'tanh'")), 0)
    with pytest.raises(AsgradError, match=r"Refer to it as sent_zoo\.Net"):
        models.Net(width=3)


@pytest.mark.parametrize(
    ("working_folder", "is_editable", "is_sent"),
    [
        ("study", True, False),
        ("study", False, True),
        (".", True, True),
        ("checkout/scripts", True, True),
    ],
)
def test_editable_installation_is_sent_only_within_the_project(
    working_folder, is_editable, is_sent, write, tmp_path, monkeypatch
):
    write("sent_library", folder=tmp_path / "site-packages")
    write("sent_checkout", folder=tmp_path / "checkout/src")
    origin = {"url": (tmp_path / "checkout").as_uri(), "dir_info": {"editable": is_editable}}
    (record := tmp_path / "site-packages/checkout-1.dist-info").mkdir()
    (record / "direct_url.json").write_text(json.dumps(origin))
    (tmp_path / working_folder).mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path / working_folder)
    modules = list_sent_modules()
    assert ("sent_library" in modules, "sent_checkout" in modules) == (False, is_sent)
