"""Read the recipe components, commands and config keys that the installed asgrad declares."""

import contextlib
import dataclasses
import inspect

from asgrad.cli.app import build_commands
from compat.introspection import get_parameters, resolve

COMPONENT_PACKAGES = """corrections elastic encoders gossip graphs memory methods optimizers papers
recipes schedules stepsizes times work"""
"""Packages whose classes can be selected by name in a string."""


def read_registry():
    """Return the names and parameters that specs such as "ringmaster:max_delay=8" may use."""
    entries = {}
    for package_name in COMPONENT_PACKAGES.split():
        with contextlib.suppress(ImportError, AttributeError):  # its entries then count as missing
            package = resolve(f"asgrad.{package_name}")
            for cls in (getattr(package, name) for name in package.__all__):
                name = getattr(cls, "name", "") if inspect.isclass(cls) else ""
                if isinstance(name, str) and name:
                    parameters = get_parameters(cls) if dataclasses.is_dataclass(cls) else []
                    entries[f"{package_name} {name}"] = {"parameters": parameters}
    return entries


def read_commands():
    """Return all commands, arguments and options, including hidden (deprecated) ones."""
    group, entries = build_commands(), {}
    for name, subcommand in {"": group, **group.commands}.items():
        prefix, params = f"asgrad {name}".strip(), subcommand.params
        entries[prefix] = {
            "required": [p.opts[0] for p in params if p.required and p.opts[0][0] == "-"]
        }
        arguments = [p for p in params if p.param_type_name == "argument"]
        for p in params:
            entry = {
                "takes_value": not getattr(p, "is_flag", False),
                "required": p.required,
                "default": None if p.required or p.default is None else str(p.default),
            }
            keys = [f"argument {arguments.index(p) + 1}"] if p in arguments else p.opts
            entries |= {f"{prefix} {key}": entry for key in (*keys, *p.secondary_opts)}
    return entries


def get_config_class(command_name):
    return resolve(f"asgrad.experiments.{command_name.title()}Config")


def read_config():
    """Return the keys of the TOML config files with their defaults."""
    return {
        f"{name} {key}": {"default": field.default}
        for name in ("compare", "train")
        for key, field in get_config_class(name).model_fields.items()
    }
