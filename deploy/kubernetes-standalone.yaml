# SPDX-License-Identifier: Apache-2.0
#
# One pool for all engines of a node (backend standalone), on nodes with AMD GPUs. Not needed with
# the backend memory. Replace the image with your own build of deploy/Dockerfile for ROCm.
#
# This pod cannot meet Pod Security "baseline" or "restricted": it is privileged, and has a hostPath.
# Its engines need that hostPath and its user, root. So give them all a namespace with the label
# pod-security.kubernetes.io/enforce=privileged.
#
# An engine that uses this pool needs in its own pod:
#   * "backend": "standalone" and "address": "unix:///run/umbp/pool/server.grpc.sock"
#     in kv_connector_extra_config
#   * the volume below, mounted at the same path
#   * the same user and the same HSA_ENABLE_IPC_MODE_LEGACY as below
#   * a memory limit without the pool
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: umbp-pool
value: 1000000
description: Pools of umbp, which all engines of a node depend on.
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: umbp-pool
  labels: {app: umbp-pool}
spec:
  selector:
    matchLabels: {app: umbp-pool}
  template:
    metadata:
      labels: {app: umbp-pool}
    spec:
      # No engine's pod may displace the pool, and a full node must make room for it.
      priorityClassName: umbp-pool
      # Set by AMD's GPU operator. Use a label that your GPU nodes have.
      nodeSelector: {feature.node.kubernetes.io/amd-gpu: "true"}
      # This pod requests no GPU, so Kubernetes does not add this toleration by itself.
      tolerations:
        - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
      terminationGracePeriodSeconds: 30
      containers:
        - name: pool
          image: vllm-umbp:0.18.0-vllm0.36.0-rocm
          command: [umbp, serve, standalone]
          args:
            - --address=unix:///run/umbp/pool/server.grpc.sock
            # This size is for one MI300X. The pool must be larger than the KV caches of all its GPUs.
            - --capacity-bytes=512GiB
            - --log-file=-
          env:
            # ROCm's other way to share GPU memory between processes works only if both have the
            # same PID and network namespaces.
            - {name: HSA_ENABLE_IPC_MODE_LEGACY, value: "1"}
          securityContext:
            # The server copies from and to all GPUs of the node without reserving one. Only a
            # privileged container sees them.
            privileged: true
            runAsUser: 0
          resources:
            # 512Gi pool + 8Gi server = 520Gi
            requests: {cpu: "2", memory: 520Gi}
            limits: {memory: 520Gi}
          readinessProbe:
            # Connects, because a server that was killed leaves its socket's file behind.
            exec:
              command:
                - python3
                - -c
                - import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])
                - /run/umbp/pool/server.grpc.sock
            timeoutSeconds: 5
          volumeMounts:
            - {name: sockets, mountPath: /run/umbp}
      volumes:
        # umbp creates the folder pool in it, which only its own user can enter.
        - name: sockets
          hostPath: {path: /run/umbp, type: DirectoryOrCreate}
