"""Reading tables. The reader is imported on first use, because pyarrow is slow to import."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from asgrad._base.tables.decisions import Rebuild
from asgrad.problems.datasets.table import DataFrame, Table
from asgrad.problems.datasets.table_options import TableOptions


def read_table(source: Path | DataFrame, options: TableOptions) -> Table:
    """Read a file, a folder of Parquet files or a data frame; drop rows without a label or owner.

    Without `options.label`, an error lists the columns.
    """
    from asgrad.problems.datasets.table_reader import TableReader

    table = TableReader(source, options, None).read()
    return replace(table, reread=Rebuild(partial(read_table, source, options)))


def read_test_table(source: Path | DataFrame, training: Table) -> Table:
    """Read labeled rows with the options and the column types of the table `training`."""
    from asgrad.problems.datasets.table_reader import TableReader

    return TableReader(source, training.options, training).read_like(training)
