# SPDX-License-Identifier: Apache-2.0
"""A configuration that is too large is refused before it takes long."""

import pytest

from umbp.doctor.config_file import read_config_file
from umbp.errors import ConfigError

DOUBLING = "a0: &a0 {x: 1}\n" + "".join(
    f"a{at + 1}: &a{at + 1} [*a{at}, *a{at}]\n" for at in range(40)
)


@pytest.mark.parametrize(
    ("text", "message"),
    [("a: 1\n" * 300_000, "larger than 1 MiB"), (DOUBLING, "more than 100,000 values")],
    ids=["bytes", "aliases"],
)
def test_a_configuration_has_a_limit(tmp_path, text, message):
    (tmp_path / "config.yaml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        read_config_file(str(tmp_path / "config.yaml"))
