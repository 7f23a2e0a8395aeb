# Kubernetes, with JobSet: two pods of two workers train examples/digits.py.
#
#   kubectl apply -f examples/cluster/digits.jobset.yaml
#
# torchrun reads the PET_* variables. An evicted pod gets SIGTERM, which saves a checkpoint. When any pod fails, the
# JobSet recreates all pods, and the run resumes from its volume. Create the PersistentVolumeClaim digits-runs
# (ReadWriteMany) first. It also receives the final weights.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: digits
spec:
  failurePolicy:
    maxRestarts: 3
  replicatedJobs:
    - name: hosts
      replicas: 1
      template:
        spec:
          parallelism: 2
          completions: 2
          completionMode: Indexed
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60  # torchrun allows its workers 30 s to save
              volumes:
                - name: runs
                  persistentVolumeClaim:
                    claimName: digits-runs
                - name: shm  # DataLoader processes and NCCL need more than the default 64 MB
                  emptyDir:
                    medium: Memory
                    sizeLimit: 1Gi
              containers:
                - name: workers
                  image: your-registry/your-image  # Python with paceline and scikit-learn, and the examples in its folder
                  command: [torchrun, -m, paceline, train, "examples/digits.py:train", --save-every, 60s, --runs, /runs]
                  volumeMounts:
                    - name: runs
                      mountPath: /runs
                    - name: shm
                      mountPath: /dev/shm
                  env:
                    - name: PACELINE_RUN_ID  # restarts continue in /runs/digits-1; change it for a new run
                      value: digits-1
                    - name: PET_NNODES
                      value: "2"
                    - name: PET_NPROC_PER_NODE
                      value: "2"
                    - name: PET_NODE_RANK
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
                    - name: PET_MASTER_ADDR
                      value: digits-hosts-0-0.digits  # the first pod, as the JobSet's own service names it
                    - name: PET_MASTER_PORT
                      value: "29500"
                    - name: PACELINE_TOKEN
                      valueFrom:
                        secretKeyRef:  # kubectl create secret generic digits --from-literal=token=$(openssl rand -hex 32)
                          name: digits
                          key: token
                  resources:
                    requests:
                      cpu: "4"
                      memory: 4Gi
