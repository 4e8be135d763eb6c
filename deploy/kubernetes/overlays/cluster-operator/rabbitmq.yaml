# https://www.rabbitmq.com/kubernetes/operator/using-operator
apiVersion: rabbitmq.com/v1beta1
kind: RabbitmqCluster
metadata:
  name: rabbitmq
spec:
  # Some of the operator's defaults refuse workers with few rights.
  image: rabbitmq:4.3.6-management@sha256:8dd6e3570ddaa2ef82a6c3a8950e79c1f73893adfbdddbc374fc1f1ac8a0f5dd
  replicas: 3
  persistence: {storage: 10Gi}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  rabbitmq:
    additionalConfig: |
      max_message_size = 536870912
      consumer_timeout = 1800000
      tcp_listen_options.send_timeout = 3600000
      tcp_listen_options.nodelay = true
      tcp_listen_options.linger.on = true
      tcp_listen_options.linger.timeout = 0
      tcp_listen_options.exit_on_close = false
      vm_memory_high_watermark.relative = 0.4
      disk_free_limit.absolute = 500MB
      raft.wal_max_size_bytes = 64000000
      load_definitions = /definitions/definitions.json
    # What 4.3 reads for quorum queues. Older servers would not start with it in additionalConfig.
    advancedConfig: |
      [{rabbit, [{quorum_wal_max_size_bytes, 64000000}]}].
  override:
    statefulSet:
      spec:
        template:
          spec:
            # The namespace accepts only pods with this setting. Newer operators add it themselves:
            # https://github.com/rabbitmq/cluster-operator/issues/1910
            securityContext:
              runAsNonRoot: true
              runAsUser: 999
              runAsGroup: 999
              fsGroup: 999
              seccompProfile: {type: RuntimeDefault}
            initContainers:
              - name: setup-container
                securityContext:
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
            containers:
              - name: rabbitmq
                securityContext:
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
                volumeMounts:
                  - {name: definitions, mountPath: /definitions, readOnly: true}
                  - {name: logs, mountPath: /var/log/rabbitmq}
                  - {name: tmp, mountPath: /tmp}
            volumes:
              - name: definitions
                secret: {secretName: rabbitmq}
              - name: logs
                emptyDir: {}
              - name: tmp
                emptyDir: {}
            # If all three nodes were on one machine, they would fail together
            topologySpreadConstraints:
              - maxSkew: 1
                topologyKey: kubernetes.io/hostname
                whenUnsatisfiable: ScheduleAnyway
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: rabbitmq}
---
# A quorum needs two of the three nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rabbitmq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rabbitmq}
---
# https://github.com/rabbitmq/cluster-operator/tree/main/docs/examples/network-policies
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rabbitmq
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: rabbitmq}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/part-of: fluffle}
      ports:
        - {protocol: TCP, port: 5672}
    - from: # `fluffle doctor` in the aggregator's pod
        - podSelector:
            matchLabels: {app.kubernetes.io/name: aggregator}
      ports:
        - {protocol: TCP, port: 15672}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {protocol: TCP, port: 15692}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: keda}
        - namespaceSelector: # the operator's namespace
            matchLabels: {kubernetes.io/metadata.name: rabbitmq-system}
      ports:
        - {protocol: TCP, port: 15672}
    - from: &nodes
        - podSelector:
            matchLabels: {app.kubernetes.io/name: rabbitmq}
      ports: &between # node names, streams, traffic between nodes, rabbitmqctl
        - {protocol: TCP, port: 4369}
        - {protocol: TCP, port: 6000, endPort: 6500}
        - {protocol: TCP, port: 25672}
        - {protocol: TCP, port: 35672, endPort: 35682}
  egress:
    - to: *nodes
      ports: *between
    - ports: # DNS, and the Kubernetes API, which lists the other nodes
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
        - {protocol: TCP, port: 443}
        - {protocol: TCP, port: 6443}
