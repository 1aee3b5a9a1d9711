# Create the secret first:
#   kubectl create secret generic train --from-literal=secret="$(openssl rand -hex 32)"
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None  # gives pod N the name train-N.train
  selector:
    batch.kubernetes.io/job-name: train
---
# The store and the data ports have no authentication, so only the job's pods may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: train
spec:
  podSelector:
    matchLabels:
      batch.kubernetes.io/job-name: train
  ingress:
    - from:
        - podSelector:
            matchLabels:
              batch.kubernetes.io/job-name: train
---
# Drains evict one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: train
spec:
  minAvailable: 2  # one less than completions
  selector:
    matchLabels:
      batch.kubernetes.io/job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 3  # equal to parallelism and --nnodes
  parallelism: 3
  backoffLimitPerIndex: 20  # evictions count too; a pod that keeps failing ends no other
  template:
    spec:
      subdomain: train
      restartPolicy: Never
      terminationGracePeriodSeconds: 300  # for one step and a checkpoint
      tolerations:  # replaces the pod of a lost machine after 30 s instead of 300 s
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: train
          image: registry.example.com/train:1  # contains torch, Papilio and train.py
          command:
            - papilio
            - run
            - --nnodes=3
            - --nproc-per-node=2
            - --master-addr=train-0.train
            - --rdzv-id=$(JOB_UID)
            - --max-restarts=3
            - --grace=280  # a little less than terminationGracePeriodSeconds
          args: [train.py]
          env:
            - name: JOB_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
            - name: PAPILIO_SECRET
              valueFrom:
                secretKeyRef: {name: train, key: secret}
          resources:
            requests: {cpu: 2, memory: 4Gi}
            # limits: {nvidia.com/gpu: 2}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: shm  # the default of 64 MiB is too small for data loader workers
          emptyDir: {medium: Memory}
