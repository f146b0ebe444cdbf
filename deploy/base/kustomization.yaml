# SPDX-License-Identifier: Apache-2.0
# In the order in which they need each other. Each file is plain YAML: what is applied is what is written there.
# The chart is made of these files: `BLESS=1 cargo test -p e2e --lib chart` after each change of one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- namespace.yaml
- quota.yaml
- crds.yaml
- crds-traffic.yaml
- admission.yaml
- istiod-lite.yaml
- redirect.yaml
- ztunnel.yaml
