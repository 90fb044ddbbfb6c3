# A Serve application that connects to the brokers of kuberay.yaml by address. Apply that file first.
# KubeRay replaces this Ray cluster at each upgrade, which does not affect the brokers.
# No pod of this file has run on Kubernetes. See docs/deployment.md for what we have tested.
apiVersion: ray.io/v1
kind: RayService
metadata:
  name: uploads
spec:
  serveConfigV2: |
    applications:
      - name: uploads
        import_path: upload_service:app
  rayClusterConfig:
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
              image: registry.example.com/rayqueue:0.9.0.dev0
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
