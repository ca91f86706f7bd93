# SPDX-License-Identifier: Apache-2.0
"""The *store*: a tier below host memory that hosts share, in a folder or in an S3 bucket.

contributing/store.md has its format and its rules.
"""
