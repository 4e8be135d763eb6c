apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: <object>
  labels: &labels {app.kubernetes.io/name: <object>}
spec:
  replicas: 1 # a site joins only once
  serviceName: <object>
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 3600 # a site finishes its training before it stops
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        # The sandbox starts only with the pod's settings in docs/sandbox.md.
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: settings # the site's folder must be writable, because it contains the audit log
          image: fluffle
          command: [sh, -c, "cp -L /settings/* /site/"]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /settings, readOnly: true}
            - {name: site, mountPath: /site}
      containers:
        - name: site
          image: fluffle
          args: [site, join, /site, --stay]
          securityContext: *restricted
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: site, mountPath: /site}
            - {name: data, mountPath: <data>, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: settings
          secret: {secretName: <object>}
        - name: data
          persistentVolumeClaim: {claimName: data, readOnly: true} # the claim with your data
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: site}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
