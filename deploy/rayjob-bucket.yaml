# A job that runs its own brokers without persistent volumes. It restores them from a bucket, and ends with a backup.
# No pod of this file has run on Kubernetes. See kuberay.yaml for what we have tested.
#
# Set the image and the bucket. Give all pods access to the bucket, for example with a serviceAccountName. The job's
# runtimeEnvYAML is not enough, because the brokers do not inherit its variables.
#
# bucket_job.py passes restore="force", so that it also continues after its pods were killed. The stages then repeat the
# work since the last backup, and their topics still get each result once. A run also replaces an earlier one that is
# still going. If you prefer an error in both cases, remove the argument.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: count-words
spec:
  entrypoint: python /app/bucket_job.py s3://YOUR_BUCKET
  shutdownAfterJobFinishes: true
  backoffLimit: 2  # Each attempt gets a new Ray cluster, and continues from the last backup.
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions:
      mode: token
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"
      template: &pod
        metadata:
          annotations:
            ray.io/overwrite-container-cmd: "true"
        spec:
          terminationGracePeriodSeconds: 60  # This must exceed RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S.
          volumes:
            - name: data
              emptyDir: {}
          containers:
            - name: ray
              image: registry.example.com/rayqueue:0.9.0
              # `exec` lets Ray receive SIGTERM, so that a deleted or suspended job also takes its last backup.
              command: [bash, -c]
              args:
                - |
                  ulimit -n 65536
                  eval "exec $KUBERAY_GEN_RAY_START_CMD"
              env:
                - {name: RAYQUEUE_DATA_DIR, value: /data/rayqueue}
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "30"}
              volumeMounts:
                - {name: data, mountPath: /data}
              resources:
                requests: {cpu: "2", memory: 8Gi, ephemeral-storage: 20Gi}
                limits: {memory: 8Gi}
    workerGroupSpecs:
      - groupName: workers
        replicas: 3
        minReplicas: 3
        maxReplicas: 3
        labels:
          rayqueue: job
        rayStartParams: {}
        template: *pod
