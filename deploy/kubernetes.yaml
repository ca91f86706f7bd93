# SPDX-License-Identifier: Apache-2.0
#
# vLLM with umbp's backend memory, and its Services. docs/recipes.md has the steps, and adds a disk.
# If you have applied this file from umbp 0.8 or earlier, read CHANGELOG.md first.
# Replace the image with your own build of deploy/Dockerfile. Needs Kubernetes 1.30 or later.
# The pool's size is for an H100. `umbp size` finds the one for your traffic.
# For another model, replace qwen3-8b and Qwen/Qwen3-8B everywhere.
# For AMD GPUs, replace nvidia.com/gpu with amd.com/gpu, and see supplementalGroups below.
apiVersion: apps/v1
# Each engine keeps its own volumes across restarts.
kind: StatefulSet
metadata:
  name: qwen3-8b
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  # Pods share no KV, except with kubernetes-shared.yaml or kubernetes-store.yaml. Before you raise
  # this, read the comment on sessionAffinity below.
  replicas: 1
  # With the default policy, a pod that was never ready would keep its wrong image or options.
  # An update still replaces one pod after the other.
  podManagementPolicy: Parallel
  # A new engine gets this long to fill its pool before the next one is replaced.
  minReadySeconds: 120
  selector:
    matchLabels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
  serviceName: qwen3-8b-pods
  template:
    metadata:
      labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
      # The Prometheus Operator ignores these, and needs a PodMonitor for the port http.
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8000"
        prometheus.io/path: /metrics
    spec:
      # Otherwise, a Service named vllm would set VLLM_PORT to a URL, and vLLM would not start.
      enableServiceLinks: false
      # The engine gets 5 s to leave the Service, and 30 s (--shutdown-timeout) to finish requests
      # and write umbp's last blocks to a disk. The rest is reserve.
      terminationGracePeriodSeconds: 60
      # With the container's securityContext, this meets Pod Security "restricted".
      securityContext:
        runAsNonRoot: true
        # The user vllm of vLLM's image, and its group.
        runAsUser: 2000
        runAsGroup: 0
        fsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        # For AMD GPUs, list the ids of the nodes' groups video and render.
        supplementalGroups: []
      containers:
        - name: vllm
          image: vllm-umbp:0.18.0-vllm0.36.0
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --port=8000
            - --shutdown-timeout=30
            - --kv-transfer-config
            - |
              {
                "kv_connector": "UMBPConnector",
                "kv_role": "kv_both",
                "kv_connector_extra_config": {
                  "total_capacity_bytes": "128GiB"
                }
              }
          env:
            # PyTorch needs a name and a home, also in an image that does not know this user.
            - {name: USER, value: vllm}
            - {name: HOME, value: /home/vllm}
            # vLLM downloads the model to this volume.
            - {name: HF_HOME, value: /models}
            # For a gated model: kubectl create secret generic hf-token --from-literal=token=...
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef: {name: hf-token, key: token, optional: true}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            # 16Gi vLLM + 128Gi pool + 8Gi shm = 152Gi
            # Request and limit are equal, because the engine takes the whole pool when it starts
            # and never gives it back. Files in /dev/shm count as the container's memory.
            requests: {cpu: "8", memory: 152Gi, nvidia.com/gpu: "1"}
            limits: {memory: 152Gi, nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: home, mountPath: /home/vllm}
            - {name: models, mountPath: /models}
          # Loading the model may take up to 30 minutes.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            failureThreshold: 180
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          lifecycle:
            preStop:
              sleep: {seconds: 5}
      volumes:
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 8Gi}
        - name: home
          emptyDir: {}
  # A second apply cannot change these. If the cluster has no default class, set storageClassName.
  volumeClaimTemplates:
    - metadata: {name: models}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: qwen3-8b
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  selector: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
  # A turn hits only on the engine that has the turns before it. This keeps each client address on
  # one pod. It does not help behind a gateway or a shared backend: see docs/deploy.md#routers.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP: {timeoutSeconds: 10800}
  ports:
    - {name: http, port: 80, targetPort: http}
---
# Gives each engine a name that outlasts a restart, such as qwen3-8b-0.qwen3-8b-pods:8000.
apiVersion: v1
kind: Service
metadata:
  name: qwen3-8b-pods
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
  ports:
    - {name: http, port: 8000, targetPort: http}
