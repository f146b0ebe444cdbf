# Fills the dry run pages of the ztunnels.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: dry-run-web, namespace: shop, annotations: {istio.io/dry-run: "true"}}
spec:
  selector: {matchLabels: {app: web}}
  action: DENY
  rules: [{to: [{operation: {ports: ["8080", "9000"]}}]}]
