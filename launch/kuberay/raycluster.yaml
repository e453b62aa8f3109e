# A Ray cluster on Kubernetes to submit runs to. README.md has the steps.
# With four GPUs in each pod, set workers to the number of pods, and run with
#   ray.gpus_per_worker=4 ray.processes_per_worker=4 ray.cpus_per_worker=4 ray.fsdp=false
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: decentral}
spec:
  workerGroupSpecs:
    - groupName: machines
      # Knobs: pods beside the head, the image of launch/Dockerfile, and what a pod has.
      replicas: &machines 3
      minReplicas: *machines
      maxReplicas: *machines
      rayStartParams: {}
      template: &pod
        spec:
          # Time for a checkpoint when a pod is deleted or evicted. Ray drains the node meanwhile,
          # for the slightly shorter time in `env`. Both are 30 seconds by default.
          terminationGracePeriodSeconds: 300
          containers:
            - name: ray
              image: ghcr.io/you/decentral:latest
              env: [{name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "280"}]
              # With four GPUs: {cpu: "32", memory: 128Gi, nvidia.com/gpu: "4"}
              # The memory includes /dev/shm, which KubeRay mounts for Ray, NCCL and data readers.
              resources:
                requests: &resources {cpu: "4", memory: 8Gi}
                limits: *resources
              volumeMounts: [{name: shared, mountPath: /shared}]
          volumes: [{name: shared, persistentVolumeClaim: {claimName: decentral}}]
  rayVersion: 2.61.0 # of constraints.txt
  authOptions: {mode: token} # the operator makes the token, as Secret `decentral`
  headGroupSpec:
    rayStartParams: {dashboard-host: 0.0.0.0}
    template: *pod
