# SPDX-License-Identifier: Apache-2.0
"""``umbp.options.option_table``, which ``option_rows`` has replaced."""

from umbp.options import option_rows


def option_table(*option_types: type) -> str:
    """Returns the options of these classes as one Markdown table."""
    lines = ["| Option | Type | Default | Unit | Meaning |", "|---|---|---|---|---|"]
    for option_type in option_types:
        for row in option_rows(option_type):
            default = row.default if row.default == "required" else f"`{row.default}`"
            cells = (f"`{row.name}`", row.accepts, default, row.unit, row.help)
            escaped = (" ".join(cell.split()).replace("|", "\\|") for cell in cells)
            lines.append(f"| {' | '.join(escaped)} |")
    return "\n".join(lines) + "\n"
