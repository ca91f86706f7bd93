# SPDX-License-Identifier: Apache-2.0
#
# Replicas of vLLM that share KV through an S3 bucket, in place of kubernetes.yaml. docs/store.md
# says when that pays, and which rights the bucket needs. First give the cluster the credentials:
#
#     kubectl create secret generic umbp-store --from-env-file=store.env
#
# That file sets AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and AWS_ENDPOINT_URL for
# another server than Amazon's. With a role for the pod's service account, it needs no keys.
# For a folder, remove envFrom, mount a ReadWriteMany volume that the user 2000 can write to, and
# set store_url to file:///its/path.
#
# Replace the bucket, and the image with your own build of deploy/Dockerfile. The comments at the
# top of kubernetes.yaml apply here, too.
apiVersion: apps/v1
# The KV outlasts a pod, so no pod needs a name or a volume of its own.
kind: Deployment
metadata:
  name: qwen3-8b
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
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
      # and write umbp's last blocks to the store. The rest is reserve.
      terminationGracePeriodSeconds: 60
      # With the container's securityContext, this meets Pod Security "restricted".
      securityContext:
        runAsNonRoot: true
        # The user vllm of vLLM's image, and its group.
        runAsUser: 2000
        runAsGroup: 0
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
                  "total_capacity_bytes": "128GiB",
                  "store_url": "s3://my-bucket/kv",
                  "store_capacity_bytes": "4TiB"
                }
              }
          envFrom:
            - secretRef: {name: umbp-store}
          env:
            # PyTorch needs a name and a home, also in an image that does not know this user.
            - {name: USER, value: vllm}
            - {name: HOME, value: /home/vllm}
            # Each new pod downloads the model. A volume that has it already shortens a scale-up.
            - {name: HF_HOME, value: /models}
            # For a gated model: kubectl create secret generic hf-token --from-literal=token=...
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef: {name: hf-token, key: token, optional: true}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            # 16Gi vLLM + 128Gi pool + 1Gi buffers + 8Gi shm = 153Gi
            # Request and limit are equal, because the engine takes the whole pool when it starts
            # and never gives it back. Files in /dev/shm count as the container's memory.
            requests: {cpu: "8", memory: 153Gi, nvidia.com/gpu: "1"}
            limits: {memory: 153Gi, nvidia.com/gpu: "1"}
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
        - name: models
          emptyDir: {sizeLimit: 50Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: qwen3-8b
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  selector: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
  # A hit in a pod's own memory is faster than one in the store. This keeps each client address on
  # one pod. It does not help behind a gateway or a shared backend: see docs/deploy.md#routers.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP: {timeoutSeconds: 10800}
  ports:
    - {name: http, port: 80, targetPort: http}
