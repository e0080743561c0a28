apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: asgrad}
spec:
  rayVersion: "2.61.0"  # as in the image
  authOptions: {mode: token}
  headGroupSpec:
    rayStartParams: {}
    template:
      spec:
        containers:
          - name: head
            image: YOUR_IMAGE
            resources: {limits: {cpu: 4, memory: 16Gi}}
            env:
              - {name: RAY_memory_monitor_refresh_ms, value: "0"}
              - {name: RAY_CLIENT_SERVER_MAX_THREADS, value: "500"}
            readinessProbe: {tcpSocket: {port: 10001}}
            livenessProbe: {tcpSocket: {port: 6379}, initialDelaySeconds: 120}
            volumeMounts: [{name: runs, mountPath: /runs}]
        volumes: [{name: runs, persistentVolumeClaim: {claimName: runs}}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: asgrad-workers}
spec:
  completionMode: Indexed  # a replaced pod keeps its rank
  completions: 4
  parallelism: 4
  backoffLimit: 100  # includes pods that start before the head
  template:
    spec:
      restartPolicy: Never
      volumes: [{name: shm, emptyDir: {medium: Memory}}]
      containers:
        - name: worker
          image: YOUR_IMAGE
          command: [sh, -c, "ASGRAD_RANK=$JOB_COMPLETION_INDEX exec python train.py"]
          resources: {limits: {nvidia.com/gpu: 1}}
          volumeMounts: [{name: shm, mountPath: /dev/shm}]  # for DataLoader's workers
          env:
            - {name: ASGRAD_WORKERS, value: "4"}
            - {name: RAY_ADDRESS, value: "ray://asgrad-head-svc:10001"}
            - {name: RAY_AUTH_MODE, value: token}
            - name: RAY_AUTH_TOKEN
              valueFrom: {secretKeyRef: {name: asgrad, key: auth_token}}
