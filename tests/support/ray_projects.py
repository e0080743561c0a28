"""Small research projects, each a package whose `model.slope()` must return 7 in every run.

In their sources, PKG stands for the package's name and FOLDER for its path. `patch` is pytest's
`monkeypatch`. Ray is already running, so its environment variables reach only the driver.
"""

import importlib
import os
import sys
from pathlib import Path

import numpy as np

PROJECTS = {}


def project(name, before="", script="", **files):
    """Add a project. The driver runs `before`, imports the module `model`, and runs `script`."""
    PROJECTS[f"project_{name}"] = files, f"{before}\nimport PKG.model\n{script}"


def import_project(name, root, patch):
    """Write a project into `root`, which is on the import path, and run its script."""
    folder = root / name
    folder.mkdir()
    files, script = PROJECTS[name]

    def fill(text):
        return text.replace("PKG", name).replace("FOLDER", str(folder))

    for module, text in {"__init__": "", **files}.items():
        (folder / f"{module}.py").write_text(fill(text))
    importlib.invalidate_caches()
    exec(fill(script), {"patch": patch, "Path": Path, "np": np, "os": os, "sys": sys})


project(
    "large_package",
    model="".join(f"from .part{i} import *\n" for i in range(100)) + "slope = get7",
    **{f"part{i}": f"def get{i}(): return {i}" for i in range(100)},
)
project(
    "argparse",
    config="""
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=float, default=1.0)
args = parser.parse_args([])
def parse(argv):
    parser.parse_args(argv, namespace=args)
""",
    model="from .config import args\ndef slope(): return args.scale",
    script="PKG.config.parse(['--scale', '7'])",
)
project(
    "argparse_at_import",
    options="""
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=float, default=1.0)
args = parser.parse_args()
""",
    model="from .options import args\ndef slope(): return args.scale",
    before="patch.setattr(sys, 'argv', ['train.py', '--scale', '7'])",
)
project(
    "yaml_config",
    config="""
import yaml
class Node(dict):
    def __getattr__(self, name):
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None
cfg = Node(model=Node(scale=1.0, shift=0.0))
def merge(text):
    for section, values in yaml.safe_load(text).items():
        cfg[section].update(values)
""",
    model="""
from .config import cfg
def slope(shift=cfg.model.shift): return cfg.model.scale + shift
""",
    before="import PKG.config\nPKG.config.merge('model: {scale: 5, shift: 2}')",
)
project(
    "config_in_function",
    config="from types import SimpleNamespace\ncfg = SimpleNamespace(scale=1)",
    model="def slope():\n    from .config import cfg\n    return cfg.scale",
    script="import PKG.config\nPKG.config.cfg.scale = 7",
)
project(
    "logging_flag",
    log="""
import logging, os
_initialized = False
def get_logger():
    global _initialized
    logger = logging.getLogger(__name__)
    if not _initialized:
        logger.addHandler(logging.StreamHandler())
        logger.setLevel(logging.INFO)
        _initialized = True
    return logger
""",
    model="from .log import get_logger\ndef slope(): return 7 * len(get_logger().handlers)",
    script="PKG.model.slope()",
)
project(
    "setup_flag",
    runtime="""
import os
_configured = False
def configure():
    global _configured
    if _configured:
        return
    os.environ["STUDY_THREADS"] = "7"
    _configured = True
""",
    model="""
import os
from .runtime import configure
def slope():
    configure()
    return int(os.environ.get("STUDY_THREADS", 1))
""",
    script="patch.setenv('STUDY_THREADS', '1')\nPKG.model.slope()",
)
project(
    "lazy_dataset",
    data="""
import numpy as np
_DATA = None
def get_data():
    global _DATA
    if _DATA is None:
        _DATA = np.load("FOLDER/data.npy")
    return _DATA
""",
    model="from .data import get_data\ndef slope(): return get_data().mean()",
    before="np.save('FOLDER/data.npy', np.full(1000, 7.0))",
    script="PKG.model.slope()",
)
project(
    "lru_cache",
    data="""
import functools
import numpy as np
SIZE = 3
@functools.lru_cache(maxsize=None)
def load(split):
    return np.ones(SIZE)
""",
    model="from .data import load\ndef slope(): return load('train').sum()",
    script="PKG.data.SIZE = 7\nPKG.model.slope()",
)
project(
    "registry",
    registry="""
LOSSES = {}
def register(name):
    def add(cls):
        assert name not in LOSSES
        LOSSES[name] = cls
        return cls
    return add
""",
    losses="""
from .registry import register
@register("flat")
class Flat:
    def __call__(self): return 7
""",
    model="""
from . import losses
from .registry import LOSSES
def slope(): return LOSSES['flat']()() * (LOSSES['flat'] is losses.Flat)
""",
)
project(
    "package_data",
    model="""
import json
from importlib.resources import files
from pathlib import Path
HERE = Path(__file__).parent
def slope():
    text = files(__package__).joinpath("table.json").read_text()
    return json.loads(text)["k"] + json.loads((HERE / "table.json").read_text())["k"]
""",
    before="Path('FOLDER/table.json').write_text('{\"k\": 3.5}')",
)
project(
    "lock_and_file",
    metrics="""
import threading
_lock = threading.Lock()
_file = open("FOLDER/data.csv", "a")
def record(value):
    with _lock:
        print(value, file=_file, flush=True)
    return value
""",
    model="from .metrics import record\ndef slope(): return record(7)",
)
project(
    "sqlite",
    store="""
import sqlite3
db = sqlite3.connect(":memory:", check_same_thread=False)
def lookup(): return db.execute("select 7").fetchone()[0]
""",
    model="from .store import lookup\ndef slope(): return lookup()",
)
project(
    "handle_in_object",
    store="""
import sqlite3
class Store:
    def __init__(self):
        self.db = sqlite3.connect(":memory:", check_same_thread=False)
    def __getstate__(self):  # so that checkpoints can be written
        return {**vars(self), "db": None}
STORE = Store()
""",
    model="""
from .store import STORE
def slope(): return STORE.db.execute("select 7").fetchone()[0]
""",
)
project(
    "pid_seed",
    noise="import os\nimport numpy as np\nSEED = os.getpid()\nrng = np.random.default_rng(SEED)",
    model="""
import os
from .noise import rng
def slope(): return 7 * (rng.bit_generator.seed_seq.entropy == os.getpid())
""",
)
project(
    "large_array",
    data="import numpy as np\nX = np.full(10**6, 7.0)",
    model="from .data import X\ndef slope(): return X[-1]",
)
project(
    "numba",
    kernels="""
import numba
@numba.njit("f8(f8)", cache=True)
def double(x): return 2 * x
@numba.vectorize(["f8(f8)"], cache=True)
def shift(x): return x + 1
@numba.experimental.jitclass([("k", numba.f8)])
class Box:
    def __init__(self, k): self.k = k
""",
    model="from .kernels import Box, double, shift\ndef slope(): return shift(double(3.0))",
)
project(
    "typed_settings",
    settings="""
import enum
from dataclasses import dataclass, field
from pydantic import BaseModel
class Mode(enum.Enum):
    PLAIN = 0
    SHIFTED = 2
class Noise(BaseModel):
    level: float = 1.0
    mode: Mode = Mode.PLAIN
@dataclass
class Settings:
    noise: Noise = field(default_factory=Noise)
settings = Settings()
""",
    model="""
from .settings import Mode, Noise, settings
def slope():
    return Noise(**settings.noise.model_dump()).level + 2 * (settings.noise.mode is Mode.SHIFTED)
""",
    script="S = PKG.settings\nS.settings.noise = S.Noise(level=5, mode=S.Mode.SHIFTED)",
)
project(
    "node_in_config",
    config="""
import os
from dataclasses import dataclass
from pathlib import Path
@dataclass
class Config:
    root: Path
    scale: float = 7
cfg = Config(root=Path(os.environ.get("STUDY_DATA", "FOLDER")))
""",
    model="from .config import cfg\ndef slope(): return cfg.scale * cfg.root.exists()",
    before="patch.setenv('STUDY_DATA', f'/proc/self/task/{os.getpid()}')",  # workers lack it
)
project(
    "environment_setting",
    model="import os\nSCALE = float(os.environ.get('STUDY_SCALE', 1))\ndef slope(): return SCALE",
    before="patch.setenv('STUDY_SCALE', '7')",
)
project(
    "shared_state",
    model="""
import logging
import os
class Recorder(logging.Handler):
    def __init__(self, seen):
        super().__init__()
        self.seen = seen
    def emit(self, record): self.seen.append(record.process)
SEEN = []
log = logging.getLogger(__name__)
log.addHandler(Recorder(SEEN))
def slope():
    log.warning("step")
    return 7 * (os.getpid() in SEEN)
""",
)
project(
    "global_network",
    net="""
import torch
net = torch.nn.Linear(1, 1, bias=False)
PARAMETERS = list(net.parameters())
""",
    model="""
import torch
from .net import PARAMETERS, net
def slope():
    torch.nn.utils.vector_to_parameters(torch.tensor([7.0]), PARAMETERS)
    return net(torch.ones(1)).item()
""",
)
project(
    "edited_file",
    model="K = 3\ndef slope(): return K + 4",
    script="Path('FOLDER/model.py').write_text('K = 10\\ndef slope(): return K + 1')",
)
project(
    "late_import_old_node",
    model="""
import sys
sys.path.append("FOLDER")
def slope():
    from PKG_rule import value
    return value()
""",
    before="""
Path("FOLDER/PKG_rule.py").write_text("def value(): return 1")  # the only copy that workers find
Path("FOLDER/../PKG_rule.py").write_text("def value(): return 7")
""",
)
project(
    "data_only_on_driver",
    model="""
import os
import numpy as np
TABLE = np.loadtxt(os.environ["STUDY_TABLE"])
class Scale:
    size = len(TABLE)
def slope(): return TABLE.sum() + Scale.size
""",
    before="Path('FOLDER/table').write_text('2 3')\npatch.setenv('STUDY_TABLE', 'FOLDER/table')",
)
project(
    "deferred_annotations",
    model="""
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
if TYPE_CHECKING:
    from pandas import Series
type Tree[T] = T | list[Tree[T]] | Series
LOCK = threading.Lock()
@dataclass
class Node:
    value: Tree[float]
    parent: Node | None = None
class Pair(NamedTuple):
    first: Series
def add[T: Series, *Rest](x: T, *rest: *Rest) -> Series: return x + sum(rest)
def slope() -> Tree[float]: return add(Node(3).value, Pair(4).first)
""",
)
