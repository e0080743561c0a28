"""Settings of problems and training runs, read from TOML files and options.

Field names are the keys of stored config.toml files and never change. Files and options may also
use the names in `STANDARD_NAMES`. The command line generates its options and their help from the
fields, so the modules imported here must import nothing slow at the top level.
"""

from asgrad._runs.config_keys import (
    KEYWORDS,
    STANDARD_NAMES,
    WITH,
    get_key_spellings,
    respell_error,
)
from asgrad._runs.config_reader import upgrade_config
from asgrad._runs.problem_config import PROBLEMS, ProblemConfig
from asgrad._runs.train_config import TrainConfig

__all__ = [
    "KEYWORDS",
    "PROBLEMS",
    "ProblemConfig",
    "STANDARD_NAMES",
    "TrainConfig",
    "WITH",
    "get_key_spellings",
    "respell_error",
    "upgrade_config",
]
