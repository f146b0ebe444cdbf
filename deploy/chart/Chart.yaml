# SPDX-License-Identifier: Apache-2.0
apiVersion: v2
name: culvert
description: An ambient service mesh. Installs the same objects as deploy/base, configurable through values
type: application
# `scripts/version --set` writes both.
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.30.0-0"
