# SPDX-License-Identifier: Apache-2.0
"""Why no trait draws some of umbp's options, and some settings of vLLM that the connector reads.

Add a trait to ``traits.py`` if you can. ``test_traits.py`` checks every claim here.
"""

from typing import Final

import attrs


@attrs.frozen
class Undrawn:
    """A reason, with something that a test can check.

    Attributes:
        only_in: No other file of ``umbp/connector`` reads them. A name may be that of a folder.
        tests: These exist, and their files name each of them. The paths start in ``tests``.
        action: An action of the soak with real engines.
    """

    names: list[str] = attrs.field(converter=str.split)
    reason: str
    only_in: list[str] = attrs.field(default="", converter=str.split)
    tests: list[str] = attrs.field(default="", converter=str.split)
    action: str = ""


OPTIONS: Final = (
    Undrawn(
        "backend address",
        "The simulator has no server. The soak with real engines draws both for backend shared.",
        tests="gpu/test_shared_gpu.py::test_the_engines_outlive_their_servers_and_do_not_grow",
        action="kill_server",
    ),
    Undrawn(
        "store_url store_capacity_bytes",
        "A store takes real time, so seeds of its own draw it: see ``generator.with_store``.",
        tests="soak/test_stores.py::test_a_store_works_again_after_each_fault",
        action="damage_packs",
    ),
    Undrawn(
        "auto_start read_lease_ms",
        "Only real engines and a real server of MORI show them.",
        tests="""
        e2e/test_engine_standalone.py::test_what_one_engine_stores_another_restores
        e2e/test_engine_standalone.py::test_a_hybrid_model_s_state_is_shared_too
        """,
    ),
    Undrawn(
        "device_staging",
        "It only changes how MORI's own pool gets the bytes.",
        tests="embedded/test_embedded_staging.py::test_it_keeps_the_rules_of_a_backend",
    ),
    Undrawn(
        "high_watermark low_watermark page_size_bytes put_retries",
        "They change nothing outside MORI's own pool.",
        tests="embedded/test_embedded.py::test_every_kind_of_pool_works",
    ),
    Undrawn(
        """
        master_address trust_network node_address peer_service_port io_engine_host io_engine_port
        ranged_scratch_bytes startup_timeout_ms log_level
        """,
        "They set up MORI's network, and the simulator has none.",
        tests="""
        e2e/test_engine_distributed.py::test_an_engine_restores_what_it_stored
        distributed/test_distributed_faults.py::test_a_port_that_is_in_use_is_named
        distributed/test_nodes_on_hosts.py::test_a_refresh_leaves_no_copy_of_a_remote_object_but_a_load_does
        distributed/test_serve_master.py::test_it_lists_objects_until_it_is_told_to_stop
        unit/connector/test_migration.py::test_a_node_has_vllms_address_of_the_host
        """,
    ),
    Undrawn(
        "use_hugepages",
        "It only chooses the pages of a pool, which the host must have reserved.",
        tests="e2e/test_engine_huge_pages.py::test_both_backends_restore_from_huge_pages_and_from_a_disk_below_them",
    ),
    Undrawn(
        "numa_node",
        "It only tells the kernel where to put pages, and some hosts forbid that.",
        tests="cases/test_theme_11_memory.py::test_case_11_3_pages_come_from_the_node_that_was_chosen",
    ),
)

SETTINGS: Final = (
    Undrawn(
        """
        model model_weights revision tokenizer tokenizer_revision trust_remote_code dtype
        is_multimodal_model quantization quantization_config quant_config load_format
        model_loader_extra_config draft_load_config draft_model_config method backend
        backend_per_kind cache_dtype kv_cache_layout custom_ops enable_expert_parallel
        """,
        "They only decide which engines may share KV: they enter the namespace or a fingerprint.",
        only_in="identity",
    ),
    Undrawn(
        "hf_config",
        "It enters the namespace, and describes images, which no drawn prompt has.",
        only_in="identity vllm_compat/engine.py vllm_compat/positions.py",
    ),
    Undrawn(
        "enable_eplb enable_elastic_ep is_moe offload_group_size is_quantized",
        "They say how a worker can read its weights, and the simulator has none.",
        only_in="identity",
    ),
    Undrawn(
        "enable_sleep_mode",
        "Only real engines sleep.",
        only_in="start",
        action="sleep",
    ),
    Undrawn(
        "device device_type",
        "Only real engines have a device. Traits turn on what it would: overlap and full graphs.",
        tests="""
        gpu/test_backends_gpu.py::test_the_device_is_not_held_up_by_a_transfer
        gpu/test_pinning_gpu.py::test_every_piece_is_pinned
        """,
    ),
    Undrawn(
        "static_forward_context kv_sharing_fast_prefill",
        "They say which real layers can wait for a load. The simulator's own layers stand in.",
        only_in="overlap/engine.py",
    ),
    Undrawn(
        "enabled",
        "Auxiliary outputs need real experts. They rule in_step out, as data parallelism does.",
        only_in="vllm_compat/engine.py",
    ),
    Undrawn(
        "VLLM_LOG_STATS_INTERVAL",
        "It only says how often a server logs umbp's figures.",
        only_in="connector.py",
    ),
    Undrawn(
        "object_key_prefix",
        "It only gives the engine a random namespace.",
        only_in="vllm_compat/engine.py",
    ),
    Undrawn(
        "get_multimodal_config mm_hasher_algorithm ec_transfer_config",
        "Only the front end reads them, and the simulator has none.",
        only_in="vllm_compat/media_names.py",
    ),
    Undrawn(
        "prefill_context_parallel_size",
        "umbp reads it only as it reads decode_context_parallel_size, which a trait draws.",
        only_in="identity vllm_compat/groups.py vllm_compat/heads.py",
    ),
    Undrawn(
        """
        gpu_memory_utilization resolved_gpu_memory_utilization kv_cache_memory_bytes
        num_gpu_blocks_override
        """,
        "They decide on a GPU's share of the host, and on the warning about page tables.",
        only_in="vllm_compat/gpu_memory.py",
    ),
    Undrawn(
        "use_mla get_total_num_kv_heads",
        "They only decide on a warning before the model loads, and on the size that it advises.",
        only_in="vllm_compat/heads.py",
    ),
    Undrawn(
        """
        nnodes nnodes_within_dp node_rank_within_dp data_parallel_backend _api_process_count
        _api_process_rank VLLM_USE_RAY_V2_EXECUTOR_BACKEND UMBP_HOST_ENGINES
        """,
        "They say which process checks or advises which host at the start. A trait draws hosts.",
        only_in="""
        start/config.py start/private_pools.py vllm_compat/engine.py vllm_compat/nodes.py
        vllm_compat/host_engines.py vllm_compat/numa_bind.py
        """,
    ),
    Undrawn(
        "numa_bind numa_bind_nodes _numa_bind_auto data_parallel_rank_local",
        "They decide only a warning at the start.",
        only_in="vllm_compat/numa_bind.py",
    ),
    Undrawn(
        "distributed_executor_backend",
        "The simulator is its own executor. umbp refuses some, and logs a line about others.",
        only_in="""
        start/config.py start/private_pools.py vllm_compat/engine.py overlap/engine.py
        vllm_compat/host_engines.py vllm_compat/numa_bind.py
        """,
    ),
    Undrawn(
        "engine_id VLLM_HOST_IP VLLM_RPC_BASE_PATH",
        "They name sockets, which only real engines in several processes need.",
        tests="""
        e2e/test_engine_neighbours.py::test_a_second_engine_with_the_same_engine_id_is_refused
        e2e/test_engine_placement.py::test_the_scheduler_looks_up_on_another_host
        unit/connector/test_config.py::test_sockets_lie_under_vllms_rpc_base_path
        """,
    ),
    Undrawn(
        "enable_prefix_caching weight_transfer_config PYTHONHASHSEED",
        "umbp refuses the engine, or it shares nothing with other engines.",
        tests="""
        e2e/test_engine_refusals.py::test_a_mistake_is_found_before_vllm_starts_a_worker
        cases/test_theme_08_namespaces.py::test_case_8_8_hash_and_seed_are_part_of_the_namespace
        unit/connector/test_support.py::test_new_weights_in_a_running_engine_are_refused_with_a_shared_pool_only
        """,
    ),
    Undrawn(
        "VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT",
        "It enters the namespace, and tells vLLM how to allocate KV memory on ROCm.",
        only_in="identity start/config.py",
    ),
    Undrawn("VLLM_PLUGINS", "It only enters the namespace.", only_in="identity"),
    Undrawn(
        "enable_mm_embeds",
        "It concerns vLLM's frontend, which the simulator lacks.",
        only_in="vllm_compat/embeddings.py",
    ),
    Undrawn(
        """
        kv_offloading_size kv_offloading_backend
        shutdown_timeout VLLM_WORKER_SHUTDOWN_TIMEOUT_SECONDS
        VLLM_USE_RUST_FRONTEND
        """,
        "They only lead to advice in the log.",
        only_in="plugin.py advice.py vllm_compat/engine.py",
    ),
    Undrawn(
        "max_num_inflight_kv_loads max_async_kv_loads_per_step",
        "umbp reads them only for a warning, and vLLM applies them.",
        only_in="start/support.py",
    ),
    Undrawn(
        "cache_aware_admission_window",
        "The promises of the soak take the order of vLLM's queue from arrivals and priorities.",
        tests="cases/test_queue_order.py::test_other_engines_keep_the_window_under_a_limit_on_loads",
    ),
    Undrawn(
        "block_size type",
        "These are the scheduler's block and a device's type. Each family has its own blocks.",
        only_in="vllm_compat/local_hits.py vllm_compat/other_connectors.py setup.py",
    ),
    Undrawn(
        "UMBP_STRICT UMBP_ALLOW_ANY_VLLM",
        "They turn umbp's own checks on or off. The simulator wants all of them.",
        only_in="connector.py vllm_compat/release.py",
    ),
)

ALWAYS_SET: Final = {"kv_transfer_config"}
"""Without it, vLLM has no connector."""
