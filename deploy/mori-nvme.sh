#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Starts MORI's own server with a buffer in host memory, from which blocks move to a drive.
# This needs MORI 1.2.5 or later. Nothing limits its writes, so watch the drive's wear.
# MORI's checksums are off, because those of umbp turn a faulty drive into misses.
#
# Give the engines these options. To those of AMD's post, they add only the size of the drive:
#   {"mode": "standalone", "endpoint": "/run/umbp/pool.sock", "load_async": true,
#    "lookup_async": true, "enable_partial_hash_hits": true, "capacity_bytes": "2TiB"}
#
# Proof: shrink the buffer to 4MiB and 4194304, so that a prompt must come from the drive.
# Then follow the proof of the backend embedded in docs/mori.md.
cat > policy.json <<END
{
  "schema_version": 1,
  "entry_tier": "hot",
  "backends": {
    "dram": {"type": "dram", "capacity": "64GiB"},
    "ssd": {"type": "ssd", "capacity": "2TiB", "path": "/nvme/mori", "staging_slots": 2048}
  },
  "tiers": [
    {"name": "hot", "backends": {"dram": 1}, "offload_to": ["cold"], "offload_trigger": "on_evict"},
    {"name": "cold", "backends": {"ssd": 1}, "promote_trigger": "never"}
  ]
}
END
# Keep the KV from other users, and out of core dumps.
umask 077
echo 0 > /proc/self/coredump_filter
export UMBP_BACKEND_POLICY=policy.json UMBP_DRAM_CAPACITY=68719476736 \
  UMBP_SSD_SEGMENT_SIZE=268435456 UMBP_SSD_VERIFY_CRC=0 UMBP_SSD_DURABILITY=relaxed \
  UMBP_EMBEDDED_DRAM_PAGE_SIZE=65600 UMBP_STANDALONE_METRICS_PORT=0
mori=$(python -c 'import mori; print(mori.__path__[0])')
exec "$mori/umbp_standalone_server" unix:///run/umbp/pool.sock
