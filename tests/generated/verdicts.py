"""The ways in which a check ends, other than by passing."""

from collections import namedtuple

# `kind` names the failure without its numbers; a reduced program must keep it.
Verdict = namedtuple("Verdict", "outcome kind detail", defaults=("", ""))
FAILURES = ("wrong", "crashed")


class Outcome(Exception):
    def verdict(self):
        return Verdict(type(self).__name__.lower(), *self.args)


class Refused(Outcome):
    """The package raised a ValueError before the first step."""


class Crashed(Outcome):
    """Any other error, or a refusal after the first step."""


class Wrong(Outcome):
    """A wrong result without an error."""


class Skipped(Outcome):
    """The check does not apply to this program."""
