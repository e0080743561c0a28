"""Run asgrad train --engine, as in the release's cluster guide, with threads instead of Ray."""

from golden import command

command("train --engine threads --workers 4 --steps 20")
