# SPDX-License-Identifier: Apache-2.0
# Two nodes that both run pods, so that traffic crosses nodes. Uses kind's default CNI plugin, whose directories match deploy/base.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
- role: control-plane
  kubeadmConfigPatches:
  - |
    kind: InitConfiguration
    nodeRegistration: {taints: []}
- role: worker
