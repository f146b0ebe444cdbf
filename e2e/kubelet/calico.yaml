# SPDX-License-Identifier: Apache-2.0
# Felix and Calico's CNI plugin wait for this object, which calico-node would create.
apiVersion: crd.projectcalico.org/v1
kind: ClusterInformation
metadata: {name: default}
spec: {datastoreReady: true}
