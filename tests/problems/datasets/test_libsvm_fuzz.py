"""Fuzz tests: any LIBSVM file is either read correctly or rejected in one line."""

from __future__ import annotations

import bz2
import gzip
import lzma
import random
import re
import tracemalloc

import pytest

from asgrad.errors import AsgradError
from asgrad.problems import load

pytestmark = pytest.mark.slow

COMPRESSORS = {"": bytes, ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}
FRAGMENTS = [
    *(b"qid:", b"#", b":", b"::", b"2147483647:1", b"2147483648:1", b"-1:1", b"9" * 20 + b":1"),
    *(b"1:1e400", b"1:nan", b"1:inf", b"\0", b"\xff", b" ", b"\n", b"\r", b"0x10:1", b"1:0x1p3"),
    *(b"1_0:1", b"1,", b"\xc2\xa0", b"\xe2\x80\xa8", b"qid:x", b"1e5:1", b"\x1a", b"\x0c", b"\x85"),
    *(b"nan", b"1:1j", b"1:1 1:1", b"%", b"\xef\xbb\xbf"),
]


def random_file(r: random.Random) -> bytes:
    """Return a valid zero- or one-based file with comments, blank lines and query ids."""
    lines, first = [], r.choice([0, 1])
    for _ in range(r.choice([1, 2, 5, 30])):
        columns = sorted(r.sample(range(first, first + 20), r.randint(0, 6)))
        parts = [r.choice([b"1", b"-1", b"+1", b"0", b"2.5", b"1e3"])]
        parts += [b"qid:%d" % r.randint(0, 5)] * (r.random() < 0.1)
        parts += [b"%d:%s" % (c, r.choice([b"1", b"0.5", b"-3e-2", b"0", b".5"])) for c in columns]
        line = r.choice([b" ", b"  ", b"\t"]).join(parts) + b" # 3:4" * (r.random() < 0.1)
        lines.append(r.choices([line, b"# remark", b""], [18, 1, 1])[0])
    end = r.choice([b"\n", b"\r\n"])
    return b"\xef\xbb\xbf" * (r.random() < 0.1) + end.join(lines) + end * (r.random() < 0.8)


def damaged(r: random.Random, content: bytes) -> bytes:
    """Return the content with random corruptions."""
    data = bytearray(content)
    for _ in range(r.choice([0, 1, 1, 2, 5])):
        offset = r.randrange(len(data) + 1)
        kind = r.randrange(5)
        if kind == 0 and offset < len(data):
            data[offset] ^= 1 << r.randrange(8)
        elif kind == 1:
            data[offset:offset] = r.choice([*FRAGMENTS, r.randbytes(3)])
        elif kind == 2:
            del data[offset : offset + r.randint(1, 5)]
        elif kind == 3:
            del data[offset:]
        else:
            lines = data.split(b"\n")
            r.shuffle(lines)
            data = bytearray(b"\n".join(lines))
    return bytes(data)


def parse_reference(content: bytes) -> tuple[list[float], list[dict[int, float]]]:
    """Reference parser: return the targets and the features by index, ignoring query ids."""
    targets, rows = [], []
    for line in content.removeprefix(b"\xef\xbb\xbf").split(b"\n"):
        words = line.partition(b"#")[0].split()
        if words:
            features = [word.split(b":") for word in words[1:] if not word.startswith(b"qid")]
            targets.append(float(words[0]))
            rows.append({int(index): float(value) for index, value in features})
    return targets, rows


def check_file(seed: int, folder) -> None:
    """Check one random file, possibly compressed, and corrupted before or after compression."""
    r = random.Random(seed)
    ending = r.choice(["", "", *COMPRESSORS])
    content = damaged(r, random_file(r)) if r.random() < 0.9 else r.randbytes(r.choice([0, 9, 200]))
    packed, is_intact = COMPRESSORS[ending](content), True
    if ending and r.random() < 0.5:
        is_intact = False
        offset = r.randrange(len(packed))
        flipped = (
            packed[:offset] + bytes([packed[offset] ^ 1 << r.randrange(8)]) + packed[offset + 1 :]
        )
        packed = r.choice([packed[:offset], flipped])
    path = folder / f"some.svm{ending}"
    path.write_bytes(packed)
    message = ""
    tracemalloc.reset_peak()
    held = tracemalloc.get_traced_memory()[0]  # earlier exceptions are freed late
    try:
        data = load(path)
    except AsgradError as error:
        message = str(error)
    assert tracemalloc.get_traced_memory()[1] - held < 20e6  # xz itself needs 8 MB
    if message:
        assert "\n" not in message
        assert len(message.replace(str(folder), "")) < 400
        line = re.search(r"line (\d+)", message)
        assert line or "is empty" in message
        assert not (line and is_intact) or 1 <= int(line[1]) <= content.count(b"\n") + 1
        return
    targets, rows = parse_reference(content)
    assert data.targets.tolist() == targets
    first = 0 if any(0 in row for row in rows) or not any(rows) else 1
    result = data.features.tocoo()
    entries = zip(result.row.tolist(), (result.col + first).tolist(), result.data, strict=True)
    assert {(i, index): value for i, index, value in entries if value} == {
        (i, index): value for i, row in enumerate(rows) for index, value in row.items() if value
    }


def check_files(seeds: range, folder) -> None:
    """Check many random files while tracing memory."""
    path = folder / "first.svm"
    path.write_bytes(b"1 1:1\n")
    load(path)  # trigger the parser's imports
    tracemalloc.start()
    try:
        for seed in seeds:
            check_file(seed, folder)
    finally:
        tracemalloc.stop()


def test_random_file_is_read_or_rejected(tmp_path):
    check_files(range(120), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(1000, 61_000, 6000))
def test_random_file_soak(first, tmp_path):
    check_files(range(first, first + 6000), tmp_path)


def test_zero_based_index_limit_reports_line(tmp_path, error_line):
    path = tmp_path / "some.svm"
    path.write_bytes(b"1 1:1\n# a remark\n1 2147483647:1\n")
    assert load(path).features.shape == (2, 2147483647)
    path.write_bytes(b"1 0:1\n# a remark\n1 2147483647:1\n")
    assert "line 3: a zero-based index must be below 2147483647" in error_line(lambda: load(path))
