# Storage for data and results that all pods share, at /shared. A pod's own disk is deleted with the
# pod, so this volume is what lets a run survive the loss of the head.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: decentral}
spec:
  # Knobs: a class of the cluster's that several machines may write to (EFS, Filestore, NFS, CephFS).
  storageClassName: efs
  resources: {requests: {storage: 100Gi}}
  accessModes: [ReadWriteMany]
