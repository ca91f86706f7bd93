# SPDX-License-Identifier: Apache-2.0
#
# One pool for all pods of one model on a node (backend shared). Data-parallel engines in one pod do
# not need this file. Replace the image with your own build of deploy/Dockerfile, and for another
# model, replace qwen3-8b everywhere. docs/deploy.md has the changes to the engines' pods.
#
# This pod and its engines have a hostPath, so they cannot meet Pod Security "baseline". Give them a
# namespace with the label pod-security.kubernetes.io/enforce=privileged.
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
  name: qwen3-8b-pool
  labels: {app: qwen3-8b-pool}
spec:
  selector:
    matchLabels: {app: qwen3-8b-pool}
  template:
    metadata:
      labels: {app: qwen3-8b-pool}
    spec:
      # No engine's pod may displace the pool, and a full node must make room for it.
      priorityClassName: umbp-pool
      # Set by NVIDIA's GPU operator. Use a label that the nodes of this model have.
      nodeSelector: {nvidia.com/gpu.present: "true"}
      # The server needs no GPU, so Kubernetes does not add this toleration by itself.
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      # With a disk or a store, the server writes its last blocks for up to 10 s.
      terminationGracePeriodSeconds: 30
      # The engines' user in kubernetes.yaml.
      securityContext: {runAsUser: 2000, runAsGroup: 0, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        # Only root can make a folder in a hostPath.
        - name: folder
          image: vllm-umbp:0.18.0-vllm0.36.0
          command: [install, --directory, --owner=2000, --mode=0700, /run/umbp/qwen3-8b]
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: sockets, mountPath: /run/umbp}
      containers:
        - name: pool
          image: vllm-umbp:0.18.0-vllm0.36.0
          command: [umbp, serve, shared]
          args:
            - --address=unix:///run/umbp/qwen3-8b/pool.sock
            # This size is for two H100s. The pool must be larger than the KV caches of all its GPUs.
            # AMD's driver counts the pool once for each process that maps all of it. Eight can have
            # 343 GiB of a node's 3 TB, unless the node boots with amdgpu.no_system_mem_limit=1.
            - --capacity-bytes=320GiB
            # To share KV between nodes, add --store-url and --store-capacity-bytes, and give this
            # container the credentials of kubernetes-store.yaml. The engines need none.
            # For huge pages, boot the node with "hugepagesz=2M hugepages=163840", and turn on the
            # three lines that name them. Engines' pods need none. If the node's /proc/mounts shows
            # memory_hugetlb_accounting, as with systemd 259, the limit of memory must stay as it is.
            # Otherwise, you can lower it by the pool's size. Lower the request in either case.
            #- --use-hugepages
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            # The server keeps one core busy for each rank whose KV differs.
            # With a disk, the server maps the pool, and its page tables take 1/512 of that.
            # 320Gi pool + 1Gi tables + 8Gi server = 329Gi
            requests:
              cpu: "2"
              memory: 329Gi
              #hugepages-2Mi: 320Gi
            limits:
              memory: 329Gi
              #hugepages-2Mi: 320Gi
          readinessProbe:
            # Connects, because a server that was killed leaves its socket's file behind.
            exec:
              command:
                - python3
                - -c
                - import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])
                - /run/umbp/qwen3-8b/pool.sock
            timeoutSeconds: 5
          volumeMounts:
            - {name: sockets, mountPath: /run/umbp}
      volumes:
        - name: sockets
          hostPath: {path: /run/umbp, type: DirectoryOrCreate}
