"""Policies for tests that are not about the sandbox, and so must pass without bubblewrap."""

from pathlib import Path
from typing import Any

from fluffle.site.policy.rules import SitePolicy

SANDBOX = "[code]\nsandbox = true\n"
NO_SANDBOX = "[code]\nsandbox = false\n"


def policy_of(rules: dict[str, Any]) -> SitePolicy:
    """Returns a policy with these tables, and without the sandbox."""
    return SitePolicy.model_validate({"code": {"sandbox": False}, **rules})


def write_policy(folder: Path | str, text: str = "") -> None:
    """Write a site's policy. Unless the text names the sandbox, it is off."""
    if "sandbox" not in text:
        has_table = "[code]\n" in text
        text = text.replace("[code]\n", NO_SANDBOX) if has_table else f"{text}\n{NO_SANDBOX}"
    Path(folder, "policy.toml").write_text(text)


def turn_off_sandbox(folder: Path | str) -> None:
    """Change the policy that ``fluffle site init`` has written."""
    text = Path(folder, "policy.toml").read_text()
    write_policy(folder, text.replace("sandbox = true", "sandbox = false"))
