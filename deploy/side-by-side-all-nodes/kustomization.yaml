# SPDX-License-Identifier: Apache-2.0
# Culvert under its own names, on every node: step 7 of docs/guides/migrating-from-istio.md. Do not apply it while Istio runs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../base
- renamed.yaml
# Of the base, only the admission policies, the quota and Culvert's own CRD remain.
patches:
- target: {kind: CustomResourceDefinition|Namespace, name: .*\.istio\.io|istio-system}
  patch: '{$patch: delete, apiVersion: v1, kind: Any, metadata: {name: any}}'
- target: {name: istiod|istiod-clusterrole-istio-system|istio-cni|istio-cni-own-node|istio-cni-node|plugin-istio-cni-node|ztunnel}
  patch: '{$patch: delete, apiVersion: v1, kind: Any, metadata: {name: any}}'
