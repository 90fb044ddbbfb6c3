# Runs rayqueue on Kubernetes with KubeRay 1.6 or later. There are three broker pods, each with a persistent volume and a
# service, and an autoscaling group of spot GPU workers.
# This example has not been tested on a Kubernetes cluster. See docs/deployment.md for details.
#
# 1. Run `make wheel`, and build an image that has the same Ray version as your clients:
#
#      FROM rayproject/ray:2.61.0-py311
#      RUN sudo apt-get update && sudo apt-get install --yes g++
#      COPY dist/*.tar.gz constraints.txt /tmp/
#      RUN { grep -v ^ray== /tmp/constraints.txt; pip list --format=freeze | grep ^ray==; } > /tmp/image-constraints.txt
#      RUN PIP_CONSTRAINT=/tmp/image-constraints.txt PIP_BUILD_CONSTRAINT=/tmp/image-constraints.txt \
#          RAYQUEUE_CODEC=compiled pip install --no-cache-dir "$(echo /tmp/*.tar.gz)[all]"
#
#    The image keeps its own version of Ray, and rayqueue's other dependencies get the versions in constraints.txt. If
#    you start from another version of Ray, also change rayVersion below.
#
# 2. Set the image, the sizes, and the node selector of the GPU workers below. To use local disks, add a
#    storageClassName to the claims. If the namespace is not `default`, change it in advertised.host below.
#
# 3. Deploy the pods, and start rayqueue when the three broker pods are ready:
#
#      kubectl apply -f deploy/kuberay.yaml
#      kubectl wait raycluster/rayqueue --for=condition=RayClusterProvisioned --timeout=10m
#      kubectl exec service/rayqueue-head-svc -- rayqueue start --node-selector rayqueue=broker --data-dir /data/rayqueue -c console.port=8092 -c advertised.host={rayqueue-service}.default.svc -c external.port=22092 -c num.replica.actors=2
#
# Volumes: All pods of a worker group mount the same claim, so each broker has its own group of one pod. A recreated
# pod finds its broker ID and its data on the volume. Do not use ephemeral volumes, which are deleted with the pod.
#
# More brokers: Add a claim, a service and a group with the label rayqueue=broker, and add the new broker's ports to the
# services. The new pod gets a broker automatically. Then run `rayqueue broker rebalance`.
#
# Zones: To spread the replicas over zones, give each broker group a nodeSelector for one zone, and add that zone to its
# labels as ray.io/availability-zone.
#
# Addresses: A recreated pod has a new IP address. Clients in the Ray cluster find it automatically. Other clients use
# the external listener, for which each pod advertises the name of its service. `rayqueue start` prints these addresses.
#
# Clients outside Kubernetes: Give the services the type LoadBalancer, create a DNS name for each of them, and set
# advertised.host={rayqueue-service}.YOUR_DOMAIN. Mount a certificate for these names from a secret, and set
# external.security.protocol=SSL and external.ssl.certificate.location. See docs/guides/external-access.md.
#
# Console: The web console and the metrics are on port 8092 of one broker pod, whose IP address `rayqueue status` shows.
# Run `kubectl port-forward POD_NAME 8092` and open http://localhost:8092.
#
# Head failure: Without gcsFaultToleranceOptions, KubeRay recreates all pods when the head pod is lost. Run the same
# `rayqueue start` command again to restore the cluster with its data.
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
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-1
    spec:
      selector:
        rayqueue-service: rayqueue-1
      # Any pod can get any broker ID and any coordinator ID, so every service has the ports of all processes. A pod
      # listens only on those of its own processes. A coordinator that replaces another one can have the ID 3.
      ports: &ports
        - {name: broker-0, port: 22092}
        - {name: broker-1, port: 22093}
        - {name: broker-2, port: 22094}
        - {name: groups-0, port: 22592}
        - {name: groups-1, port: 22593}
        - {name: groups-2, port: 22594}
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
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-2
    spec:
      selector:
        rayqueue-service: rayqueue-2
      ports: *ports
  - apiVersion: v1
    kind: Service
    metadata:
      name: rayqueue-3
    spec:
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
  # The head stores no rayqueue data, so it needs no volume.
  headGroupSpec:
    rayStartParams: {}
    template:
      spec:
        containers:
          - name: ray
            image: &image registry.example.com/rayqueue:0.4.0.dev0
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
        spec:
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
          containers:
            - &broker
              name: ray
              image: *image
              ports:
                - name: console
                  containerPort: 8092
              env:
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
        spec:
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
        spec:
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
