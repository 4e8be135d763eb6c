"""How ``--help`` shows flags and arguments, with every release of Typer."""

from typing import Any

from typer.core import TyperCommand, TyperGroup


class PlainCommand(TyperCommand):
    """A command whose usage has ``FILE`` for an argument, as the manual does."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Returns the arguments and options, also ``--help``."""
        return _without_flag_types(super().get_params(ctx))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Returns the words after the command's name."""
        pieces = super().collect_usage_pieces(ctx)
        return [piece.replace("{", "").replace("}", "").upper() for piece in pieces]


class PlainGroup(TyperGroup):
    """A command with subcommands."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Returns the options, also ``--help``."""
        return _without_flag_types(super().get_params(ctx))


def _without_flag_types(params: list[Any]) -> list[Any]:
    """With ``<bool>`` behind it, a flag looks as if it took a value."""
    for one in params:
        if getattr(one, "is_flag", False):
            one.metavar = ""
    return params
