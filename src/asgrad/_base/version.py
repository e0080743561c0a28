"""The version of asgrad.

It is not read from the installed metadata, which an editable install keeps when the source changes.
Stored runs would then name the wrong release.
"""

VERSION = "0.20.0"
