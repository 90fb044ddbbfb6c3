# Runs rayqueue on Kubernetes with KubeRay. There are three pods, each with one broker and one persistent volume.
# This example has not been tested on a Kubernetes cluster. See docs/deployment.md for details.
#
# 1. Run `make wheel`, and build an image that has the same Ray version as your clients:
#
#      FROM rayproject/ray:2.61.0-py311
#      COPY dist/*.whl /tmp/
#      RUN pip install --no-cache-dir /tmp/*.whl
#
# 2. Set the image, the sizes and the storage class below.
#
# 3. Create Ray's authentication token, deploy the pods, and start rayqueue:
#
#      kubectl create secret generic rayqueue-ray-token --from-literal=auth_token="$(openssl rand -hex 32)"
#      kubectl apply -f deploy/kuberay.yaml
#      kubectl exec service/rayqueue-head-svc -- rayqueue start
#
# Volumes: All pods of a worker group mount the same claim, so each broker has its own group of one pod. A recreated
# pod finds its broker ID and its data on the volume. Do not use ephemeral volumes, which are deleted with the pod.
#
# Addresses: A recreated pod has a new IP address. Clients in the Ray cluster find it automatically. Give other clients
# the addresses of all pods, and update the list before all of them have changed.
#
# Head failure: Without gcsFaultToleranceOptions, KubeRay recreates all pods when the head pod is lost. Run
# `rayqueue start` again to restore the cluster with its data.
#
# Autoscaling: The number of pods is fixed, because each broker needs its own volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: rayqueue-data-head
spec:
  accessModes: [ReadWriteOnce]
  # Set storageClassName to use local disks if you have them.
  resources:
    requests:
      storage: 100Gi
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
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: rayqueue
spec:
  rayVersion: 2.61.0
  enableInTreeAutoscaling: false
  headGroupSpec:
    rayStartParams: {}
    template:
      metadata:
        labels:
          app: rayqueue
      spec:
        # Spread the pods over machines, so that one machine failure does not take down two replicas.
        topologySpreadConstraints: &spread
          - maxSkew: 1
            topologyKey: kubernetes.io/hostname
            whenUnsatisfiable: DoNotSchedule
            labelSelector:
              matchLabels:
                app: rayqueue
        securityContext: &owner
          fsGroup: 100  # Lets the user `ray` in Ray's images write to the volume.
        containers:
          - &ray
            name: ray
            image: registry.example.com/rayqueue:0.1.0
            env:
              - name: RAYQUEUE_DATA_DIR
                value: /data/rayqueue
              - name: RAY_worker_niceness  # Gives the brokers normal CPU priority. Ray's default is nice 15.
                value: "0"
              - name: RAY_AUTH_MODE
                value: token
              - name: RAY_AUTH_TOKEN  # Every Ray node needs the same token.
                valueFrom:
                  secretKeyRef:
                    name: rayqueue-ray-token
                    key: auth_token
            resources:
              requests:
                cpu: "2"
                memory: 8Gi
              limits:
                memory: 8Gi
            volumeMounts:
              - name: data
                mountPath: /data
        volumes:
          - name: data
            persistentVolumeClaim:
              claimName: rayqueue-data-head
  workerGroupSpecs:
    - groupName: broker-1
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      template:
        metadata:
          labels:
            app: rayqueue
        spec:
          topologySpreadConstraints: *spread
          securityContext: *owner
          containers:
            - *ray
          volumes:
            - name: data
              persistentVolumeClaim:
                claimName: rayqueue-data-1
    - groupName: broker-2
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      template:
        metadata:
          labels:
            app: rayqueue
        spec:
          topologySpreadConstraints: *spread
          securityContext: *owner
          containers:
            - *ray
          volumes:
            - name: data
              persistentVolumeClaim:
                claimName: rayqueue-data-2
