# A RayCluster that starts rayqueue and your stages at each boot of its head. There are three broker pods, each with a
# persistent volume and a service, and an autoscaling group of spot GPU workers.
# No pod of this file has run on Kubernetes. The tests are described below.
#
# 1. Build and push the image of the Dockerfile in this directory.
#
# 2. Set the image, the sizes, the pipeline's bucket and the node selector of the GPU workers below. To use local disks,
#    add a storageClassName to the claims. If the namespace is not `default`, change it in each `.default.svc`.
#
# 3. Create the token, and apply this file:
#
#      kubectl create secret generic rayqueue-token --from-literal=RAYQUEUE_TOKEN="$(openssl rand -hex 32)"
#      kubectl apply -f deploy/kuberay.yaml
#
# Only brokers: If your stages run in other Ray clusters, remove `-- python pipeline.py ...` and the group gpu-spot.
#
# Volumes: All pods of a worker group mount the same claim, so each broker has its own group of one pod. A recreated
# pod finds its broker ID and its data on the volume. Do not use ephemeral volumes, which are deleted with the pod.
#
# More brokers: Add a claim, a service and a group with the label rayqueue=broker, and add the new broker's ports to the
# services. Raise minAvailable and --min-nodes by one. The new pod gets a broker. Then run `rayqueue broker rebalance`.
#
# Zones: To spread the replicas over zones, give each broker group a nodeSelector for one zone, and add that zone to its
# labels as ray.io/availability-zone.
#
# Addresses: A recreated pod has a new IP address. Clients in the Ray cluster find it automatically. Other clients use
# the external listener, for which each pod advertises the name of its service.
#
# Clients outside Kubernetes: Give the services the type LoadBalancer, create a DNS name for each of them, and set
# advertised.host={rayqueue-service}.YOUR_DOMAIN. Mount a certificate for these names from a secret, and set
# external.security.protocol=SSL and external.ssl.certificate.location. See docs/guides/external-access.md.
#
# TLS: With KubeRay's spec.tlsOptions, also pass rayqueue's own TLS settings to boot.sh.
#
# Evictions: If the head is evicted, all of Ray restarts, and clients retry until their timeouts. After the eviction of
# a broker pod, the probe fails in all broker pods until the cluster can spare the next one. The pods keep serving.
#
# A new image: KubeRay does not restart pods for a changed manifest, so replace them one at a time. `kubectl delete pod`
# ignores the disruption budget, so wait until all pods are ready before each deletion.
#
# Console: `rayqueue status` shows the IP address of its pod. Run `kubectl port-forward POD_NAME 8092`.
#
# Metrics: Give Prometheus the token and this configuration. Only the target with the console is up.
#
#   dns_sd_configs: [{names: [rayqueue-metrics.default.svc], type: A, port: 8092}]
#
# DO NOT SET spec.idleTerminationOptions. Ray's autoscaler would suspend or delete the busy cluster, because it counts
# neither detached actors nor the clients that connect by address. autoscalerOptions.idleTimeoutSeconds is a different
# setting, which only removes idle worker pods.
#
# Tests: Kubernetes 1.34's API server accepts the manifests of this directory and enforces the budget, and KubeRay 1.8
# creates their pods. Their commands run on test hosts, through a restart of all of Ray. The tests run no container,
# volume, service or autoscaler. They lint the Dockerfile and run its installation step, but build no image.
apiVersion: v1
kind: ConfigMap
metadata:
  name: rayqueue-address
data:
  # Any pod can get any broker ID, so the list has each broker's port on each service.
  RAYQUEUE_BOOTSTRAP: "\
    rayqueue-1.default.svc:22092,rayqueue-2.default.svc:22092,rayqueue-3.default.svc:22092,\
    rayqueue-1.default.svc:22093,rayqueue-2.default.svc:22093,rayqueue-3.default.svc:22093,\
    rayqueue-1.default.svc:22094,rayqueue-2.default.svc:22094,rayqueue-3.default.svc:22094"
---
# Kubernetes evicts one broker pod at a time, and the next one when the pods are ready again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rayqueue-brokers
spec:
  minAvailable: 2  # Kubernetes cannot compute maxUnavailable for the pods of a RayCluster.
  unhealthyPodEvictionPolicy: IfHealthyBudget  # A pod that is not ready can have the only current replica.
  selector:
    matchLabels: {ray.io/cluster: rayqueue, rayqueue: broker}
---
# The console serves the metrics in one of the broker pods. This name resolves to all of them, and Prometheus tries each.
apiVersion: v1
kind: Service
metadata:
  name: rayqueue-metrics
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {ray.io/cluster: rayqueue, rayqueue: broker}
  ports:
    - {name: console, port: 8092}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: rayqueue-data-1
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 100Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: rayqueue-data-2
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 100Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: rayqueue-data-3
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 100Gi
---
# A broker pod that is not ready must not be stopped, but it still serves clients. The services therefore publish it.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-1
    spec:
      publishNotReadyAddresses: true
      selector:
        rayqueue-service: rayqueue-1
      # Any pod can get any broker ID and any coordinator ID, so every service has the ports of all processes. A pod
      # listens only on those of its own processes. A coordinator that replaces another one can have the ID 3.
      # So does the first broker on a new volume. Add the ports of the next ID before you replace another volume.
      ports: &ports
        - {name: broker-0, port: 22092}
        - {name: broker-1, port: 22093}
        - {name: broker-2, port: 22094}
        - {name: broker-3, port: 22095}
        - {name: groups-0, port: 22592}
        - {name: groups-1, port: 22593}
        - {name: groups-2, port: 22594}
        - {name: groups-3, port: 22595}
        - {name: coordinator-0, port: 23092}
        - {name: coordinator-1, port: 23093}
        - {name: coordinator-2, port: 23094}
        - {name: coordinator-3, port: 23095}
        - {name: replica-0-0, port: 23108}
        - {name: replica-0-1, port: 23109}
        - {name: replica-1-0, port: 23110}
        - {name: replica-1-1, port: 23111}
        - {name: replica-2-0, port: 23112}
        - {name: replica-2-1, port: 23113}
        - {name: replica-3-0, port: 23114}
        - {name: replica-3-1, port: 23115}
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-2
    spec:
      publishNotReadyAddresses: true
      selector:
        rayqueue-service: rayqueue-2
      ports: *ports
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-3
    spec:
      publishNotReadyAddresses: true
      selector:
        rayqueue-service: rayqueue-3
      ports: *ports
---
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: rayqueue
spec:
  rayVersion: 2.61.0
  # KubeRay creates Ray's authentication token as a secret, and passes it to every pod and to the autoscaler.
  authOptions:
    mode: token
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2
    idleTimeoutSeconds: 300
  headGroupSpec:
    rayStartParams: {}
    template:
      # With this annotation, KubeRay keeps the container's command, and passes its own in KUBERAY_GEN_RAY_START_CMD.
      metadata: &own-command
        annotations:
          ray.io/overwrite-container-cmd: "true"
      spec:
        terminationGracePeriodSeconds: &grace 60  # This must exceed RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S.
        # The head stores no records, so it needs no persistent volume.
        volumes:
          - name: data
            emptyDir: {}
        containers:
          - name: ray
            image: &image registry.example.com/rayqueue:0.9.0
            # boot.sh runs in the background, so its failures do not end the head. `exec` lets Ray receive SIGTERM.
            command: [bash, -c]
            args:
              - |
                ulimit -n 65536
                bash boot.sh --min-nodes 3 --node-selector rayqueue=broker --data-dir /data/rayqueue \
                  -c token="$RAYQUEUE_TOKEN" -c console.port=8092 -c num.replica.actors=2 \
                  -c advertised.host={rayqueue-service}.default.svc -c external.port=22092 \
                  -- python pipeline.py s3://YOUR_BUCKET/landing &
                eval "exec $KUBERAY_GEN_RAY_START_CMD"
            env:
              # rayqueue has this time for a clean end. A pod with actors of a stage takes all of it to stop.
              - &drain-timeout
                name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S
                value: "30"
            envFrom:
              - secretRef: {name: rayqueue-token}
            volumeMounts:
              - name: data
                mountPath: /data
            resources: &resources
              requests:
                cpu: "2"
                memory: 8Gi
              limits:
                memory: 8Gi
  workerGroupSpecs:
    - groupName: broker-1
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      # KubeRay sets these labels on the Ray node and on the pod.
      labels:
        rayqueue: broker
        rayqueue-service: rayqueue-1
      # The node offers no CPUs, so that Ray runs no tasks next to the broker. The broker does not reserve any.
      rayStartParams:
        num-cpus: "0"
      template:
        metadata: *own-command
        spec:
          terminationGracePeriodSeconds: *grace
          # Spread the pods over machines, so that one machine failure does not take down two replicas.
          topologySpreadConstraints: &spread
            - maxSkew: 1
              topologyKey: kubernetes.io/hostname
              whenUnsatisfiable: DoNotSchedule
              labelSelector:
                matchLabels:
                  rayqueue: broker
          securityContext: &owner
            fsGroup: 100  # Lets the user `ray` in Ray's images write to the volume.
            fsGroupChangePolicy: OnRootMismatch  # Otherwise each mount would make the private files readable by the group.
          containers:
            - &broker
              name: ray
              image: *image
              command: [bash, -c]
              args:
                - |
                  ulimit -n 65536
                  eval "exec $KUBERAY_GEN_RAY_START_CMD"
              # The probe succeeds if the cluster can spare one broker. KubeRay adds a liveness probe for Ray.
              readinessProbe:
                exec:
                  command: [rayqueue, ready]
                periodSeconds: 10
                timeoutSeconds: 30
                failureThreshold: 1
              envFrom:
                - configMapRef: {name: rayqueue-address}
                - secretRef: {name: rayqueue-token}
              ports:
                - name: console
                  containerPort: 8092
              env:
                - *drain-timeout
                - name: RAY_worker_niceness  # Gives the broker normal CPU priority. Ray's default is nice 15.
                  value: "0"
              resources: *resources
              volumeMounts:
                - name: data
                  mountPath: /data
          volumes:
            - name: data
              persistentVolumeClaim:
                claimName: rayqueue-data-1
    - groupName: broker-2
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels:
        rayqueue: broker
        rayqueue-service: rayqueue-2
      rayStartParams:
        num-cpus: "0"
      template:
        metadata: *own-command
        spec:
          terminationGracePeriodSeconds: *grace
          topologySpreadConstraints: *spread
          securityContext: *owner
          containers:
            - *broker
          volumes:
            - name: data
              persistentVolumeClaim:
                claimName: rayqueue-data-2
    - groupName: broker-3
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels:
        rayqueue: broker
        rayqueue-service: rayqueue-3
      rayStartParams:
        num-cpus: "0"
      template:
        metadata: *own-command
        spec:
          terminationGracePeriodSeconds: *grace
          topologySpreadConstraints: *spread
          securityContext: *owner
          containers:
            - *broker
          volumes:
            - name: data
              persistentVolumeClaim:
                claimName: rayqueue-data-3
    # These pods run your tasks and actors. They get no broker, so the autoscaler removes them when they are idle.
    - groupName: gpu-spot
      replicas: 0
      minReplicas: 0
      maxReplicas: 10
      labels:
        ray.io/market-type: spot
      rayStartParams: {}
      template:
        spec:
          terminationGracePeriodSeconds: 60  # Ray drains a node for up to 30 seconds by default.
          # This label selects spot machines on GKE. On EKS, use eks.amazonaws.com/capacityType: SPOT.
          nodeSelector:
            cloud.google.com/gke-spot: "true"
          containers:
            - name: ray
              image: *image
              resources:
                requests:
                  cpu: "3"
                  memory: 12Gi
                limits:
                  memory: 12Gi
                  nvidia.com/gpu: "1"
