# A Serve application that connects to the brokers of kuberay.yaml by address. Apply that file first.
# KubeRay replaces this Ray cluster at each upgrade, which does not affect the brokers.
# No pod of this file has run on Kubernetes. See kuberay.yaml for what we have tested.
#
# During an upgrade, two Ray clusters run at once. Set RAYQUEUE_BOOTSTRAP and RAYQUEUE_TOKEN on all nodes of both. An
# application's runtime_env is not enough, because Serve's controller needs them for BacklogAutoscalingPolicy.
#
# Stages and sources: The last deployment of a name wins, so deploy from a script that runs once in each cluster, and
# not from the constructor of a replica. Do not call `stop` when the old cluster ends, because that stops the stage
# wherever it runs. After a rollback, run the script again in the remaining cluster. To run it at each boot, give the
# head the annotation and the command of the head in kuberay.yaml, with this line in place of boot.sh:
#
#   until RAY_ADDRESS=auto python pipeline.py s3://YOUR_BUCKET/landing; do sleep 10; done &
#
# Serve: Each cluster scales for the whole backlog, and can read the result of every task. After SIGTERM, the unfinished
# tasks of the old replicas return without using an attempt. That needs Serve's controller, so the head must not end
# first. A killed replica uses one attempt of each running task. An old replica fails a task whose handler only the new
# version has. Add a handler one version before you use it, or call `resend_failed_tasks` after the upgrade.
#
# The tests run this handover with two Ray clusters of one node each, without KubeRay.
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
