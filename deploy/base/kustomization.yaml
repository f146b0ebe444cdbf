# SPDX-License-Identifier: Apache-2.0
# In dependency order. Each file is plain YAML and is applied as written.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- namespace.yaml
- quota.yaml
- crds.yaml
- crds-traffic.yaml
- crds-gateway.yaml
- admission.yaml
- istiod-lite.yaml
- redirect.yaml
- ztunnel.yaml
