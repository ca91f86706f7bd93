# SPDX-License-Identifier: Apache-2.0
#
# Runs umbp under Ray Serve. This has run only on the CPU of one node.
# On every node, install Ray beside vLLM and umbp. The extra ray[llm] would replace your vLLM.
#   pip install "ray[serve]" pandas pyarrow jsonref
#   ray get-auth-token --generate
#   ray start --head --metrics-export-port 8080
#   serve run ray-serve.yaml
#
# Proof: `serve run` prints umbp's startup log line. Ignore Ray's warning "Unsupported connector
# backend". When a prefix is reused after it has left the GPU, this counts its tokens within 10 s:
#   curl -s -H "Authorization: Bearer $(cat ~/.ray/auth_token)" \
#     localhost:8080/metrics | grep ^ray_vllm_umbp_restored_tokens_total
#
# Let Prometheus scrape that port of every node, with `authorization: {credentials_file: ...}`.
# Ray's label ReplicaId tells the replicas of a node apart. They can share a server of `shared`.
applications:
  - import_path: ray.serve.llm:build_openai_app
    args:
      llm_configs:
        - model_loading_config: {model_id: Qwen/Qwen3-8B}
          engine_kwargs:
            kv_transfer_config:
              kv_connector: UMBPConnector
              kv_role: kv_both
              kv_connector_extra_config: {total_capacity_bytes: 128GiB}
