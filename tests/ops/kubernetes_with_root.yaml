# SPDX-License-Identifier: Apache-2.0
# The StatefulSet of deploy/kubernetes.yaml in 0.8, from which users upgrade.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: qwen3-8b
  labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
spec:
  replicas: 1
  minReadySeconds: 120
  selector:
    matchLabels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
  serviceName: qwen3-8b-pods
  template:
    metadata:
      labels: {app.kubernetes.io/name: vllm, app.kubernetes.io/instance: qwen3-8b}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8000"
        prometheus.io/path: /metrics
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      containers:
        - name: vllm
          image: vllm-umbp:0.18.0-vllm0.36.0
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
                  "total_capacity_bytes": "64GiB",
                  "disk_path": "/kv",
                  "disk_capacity_bytes": "450GiB"
                }
              }
          env:
            - {name: HF_HOME, value: /models}
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef: {name: hf-token, key: token, optional: true}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            requests: {cpu: "8", memory: 88Gi, nvidia.com/gpu: "1"}
            limits: {memory: 88Gi, nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: models, mountPath: /models}
            - {name: kv, mountPath: /kv}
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
  volumeClaimTemplates:
    - metadata: {name: kv}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 500Gi}
    - metadata: {name: models}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
