# A job that has its own Ray cluster, and connects to the brokers of kuberay.yaml by address. Apply that file first.
# No pod of this file has run on Kubernetes. See kuberay.yaml for what we have tested.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: review
spec:
  entrypoint: python /app/review_job.py
  shutdownAfterJobFinishes: true
  backoffLimit: 2  # The queue delivers the unfinished items of a failed attempt again.
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions:
      mode: token
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"
      template: &pod
        spec:
          terminationGracePeriodSeconds: 60  # Ray drains a node for up to 30 seconds.
          containers:
            - name: ray
              image: registry.example.com/rayqueue:0.9.0
              envFrom:
                - configMapRef: {name: rayqueue-address}
                - secretRef: {name: rayqueue-token}
              resources:
                requests: {cpu: "2", memory: 4Gi}
                limits: {memory: 4Gi}
    workerGroupSpecs:
      - groupName: workers
        replicas: 1
        minReplicas: 1
        maxReplicas: 1
        rayStartParams: {}
        template: *pod
