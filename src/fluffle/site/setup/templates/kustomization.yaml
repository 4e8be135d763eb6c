# Fluffle site <name>. Write the name of its task file below, and the claim with its data
# into service.yaml. Then:
#   kubectl apply --kustomize .                      starts it, and keeps it running
#   kubectl logs --follow statefulset/<object>
# After a change of these files, run the first command again.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml]
images:
  - {name: fluffle, newName: fluffle, newTag: cpu} # your registry's copy of the image
secretGenerator:
  - name: <object>
    files:
      - <files>
      # - my_task.py
