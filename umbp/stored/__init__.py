# SPDX-License-Identifier: Apache-2.0
"""Lists, deletes and resets stored KV, from outside the engines."""
