# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# Rejects Istio resources with unknown fields or invalid values. Stored objects are not changed, and their status,
# their metadata and their deletion are not checked.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-authorizationpolicies
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - security.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - authorizationpolicies
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector != null)"
      message: "spec.selector: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels != null)"
      message: "spec.selector.matchLabels: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0] != null))"
      message: "spec.selector.matchLabels{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef != null)"
      message: "spec.targetRef: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs != null)"
      message: "spec.targetRefs: has no value; set one or remove the key"
    - expression: "!has(variables.spec.action) || (variables.spec.action != null)"
      message: "spec.action: has no value; set one or remove the key"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || x1.source == null || x1.source.all(x0, (x1.source[x0] != null))))"
      message: "spec.rules[].from[].source.*: has no value; set one or remove the key"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.to) || x2.to == null || x2.to.all(x1, !has(x1.operation) || x1.operation == null || x1.operation.all(x0, (x1.operation[x0] != null))))"
      message: "spec.rules[].to[].operation.*: has no value; set one or remove the key"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x0, !has(x0.when) || (x0.when != null))"
      message: "spec.rules[].when: has no value; set one or remove the key"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, !has(x0.values) || (x0.values != null)))"
      message: "spec.rules[].when[].values: has no value; set one or remove the key"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, !has(x0.notValues) || (x0.notValues != null)))"
      message: "spec.rules[].when[].notValues: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(action|from|matchLabels|matchLabels\":[{][^{}]*|notValues|operation\":[{][^{}]*|selector|source\":[{][^{}]*|targetRef|targetRefs|to|values|when)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(action|from|matchLabels|matchLabels\":[{][^{}]*|notValues|operation\":[{][^{}]*|selector|source\":[{][^{}]*|targetRef|targetRefs|to|values|when)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['action', 'provider', 'rules', 'selector', 'targetRef', 'targetRefs']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['action', 'provider', 'rules', 'selector', 'targetRef', 'targetRefs'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x0, (x0.all(k, k in ['from', 'to', 'when'])))"
      messageExpression: "'spec.rules[]: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x0, (x0.filter(k, !(k in ['from', 'to', 'when'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, (x0.all(k, k in ['source']))))"
      messageExpression: "'spec.rules[].from[]: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x1, (has(x1.from) ? x1.from.map(x0, (x0.filter(k, !(k in ['source'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || (x0.source.all(k, k in ['ipBlocks', 'namespaces', 'notIpBlocks', 'notNamespaces', 'notPrincipals', 'notRemoteIpBlocks', 'notRequestPrincipals', 'notServiceAccounts', 'notTrustDomains', 'principals', 'remoteIpBlocks', 'requestPrincipals', 'serviceAccounts', 'trustDomains']))))"
      messageExpression: "'spec.rules[].from[].source: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x1, (has(x1.from) ? x1.from.map(x0, (has(x0.source) ? (x0.source.filter(k, !(k in ['ipBlocks', 'namespaces', 'notIpBlocks', 'notNamespaces', 'notPrincipals', 'notRemoteIpBlocks', 'notRequestPrincipals', 'notServiceAccounts', 'notTrustDomains', 'principals', 'remoteIpBlocks', 'requestPrincipals', 'serviceAccounts', 'trustDomains'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.to) || x1.to == null || x1.to.all(x0, (x0.all(k, k in ['operation']))))"
      messageExpression: "'spec.rules[].to[]: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x1, (has(x1.to) ? x1.to.map(x0, (x0.filter(k, !(k in ['operation'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.to) || x1.to == null || x1.to.all(x0, !has(x0.operation) || (x0.operation.all(k, k in ['hosts', 'methods', 'notHosts', 'notMethods', 'notPaths', 'notPorts', 'paths', 'ports']))))"
      messageExpression: "'spec.rules[].to[].operation: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x1, (has(x1.to) ? x1.to.map(x0, (has(x0.operation) ? (x0.operation.filter(k, !(k in ['hosts', 'methods', 'notHosts', 'notMethods', 'notPaths', 'notPorts', 'paths', 'ports'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (x0.all(k, k in ['key', 'notValues', 'values']))))"
      messageExpression: "'spec.rules[].when[]: unknown field:' + (has(variables.spec.rules) ? variables.spec.rules.map(x1, (has(x1.when) ? x1.when.map(x0, (x0.filter(k, !(k in ['key', 'notValues', 'values'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.all(k, k in ['group', 'kind', 'name', 'namespace']))"
      messageExpression: "'spec.targetRef: unknown field:' + (has(variables.spec.targetRef) ? (variables.spec.targetRef.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'namespace'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "(['selector', 'targetRef', 'targetRefs'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of selector, targetRef, targetRefs may be set"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRef) || (has(variables.spec.targetRef.name) && dyn(variables.spec.targetRef.name) != '')"
      message: "spec.targetRef: name is required"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.?group.orValue('') + '/' + variables.spec.targetRef.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass'])"
      message: "spec.targetRef: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef[?'namespace'].orValue('') == '')"
      message: "spec.targetRef: namespace must not be set"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.?group.orValue('') + '/' + x0.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']))"
      message: "spec.targetRefs[]: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0[?'namespace'].orValue('') == ''))"
      message: "spec.targetRefs[]: namespace must not be set"
    - expression: "(!(variables.spec.?action.orValue('') in ['DENY', 'CUSTOM']) || variables.spec.?rules.orValue([]).size() > 0)"
      message: "spec: DENY and CUSTOM need rules; the rule {} matches everything"
    - expression: "(has(variables.spec.provider) == (variables.spec.?action.orValue('') == 'CUSTOM'))"
      message: "spec: provider and the CUSTOM action need each other"
    - expression: "(has(variables.spec.action) || oldObject == null || dyn(oldObject).?spec.?action.orValue('ALLOW') == 'ALLOW')"
      message: "spec: removing the action would turn the policy into an ALLOW; set action to ALLOW if that is intended"
    - expression: "!has(variables.spec.provider) || (variables.spec.provider.size() == 1 && variables.spec.provider.?name.orValue('') != '')"
      message: "spec.provider: must have a name and no other field"
    - expression: "!has(variables.spec.rules) || (variables.spec.rules.size() <= 512)"
      message: "spec.rules: is longer than 512"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x0, !has(x0.from) || (x0.from != null && x0.from.size() > 0))"
      message: "spec.rules[].from: must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x0, !has(x0.from) || (x0.from.size() <= 512))"
      message: "spec.rules[].from: is longer than 512"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x0, !has(x0.to) || (x0.to != null && x0.to.size() > 0))"
      message: "spec.rules[].to: must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || (!(variables.spec.?action.orValue('') == 'CUSTOM') || x0.source.all(k, k.endsWith('pBlocks') || x0.source[k].size() == 0))))"
      message: "spec.rules[].from[].source: the CUSTOM action cannot match identities or tokens"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, !has(x0.key) || (!(variables.spec.?action.orValue('') == 'CUSTOM') || !x0.key.matches('^(request[.]auth[.]|source[.](namespace|serviceAccount|trustDomain|principal)$)'))))"
      message: "spec.rules[].when[].key: the CUSTOM action cannot match identities or tokens"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, (has(x0.source) && dyn(x0.source) != '')))"
      message: "spec.rules[].from[]: source is required"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || (x0.source.exists(k, x0.source[k].size() > 0))))"
      message: "spec.rules[].from[].source: must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || (x0.source.all(k, !('' in x0.source[k])))))"
      message: "spec.rules[].from[].source: a value must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || (!x0.source.exists(k, k.endsWith('erviceAccounts')) || !x0.source.exists(k, k in ['principals', 'notPrincipals', 'namespaces', 'notNamespaces']))))"
      message: "spec.rules[].from[].source: serviceAccounts cannot be combined with principals or namespaces"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.ipBlocks) || x1.source.ipBlocks == null || x1.source.ipBlocks.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))))"
      message: "spec.rules[].from[].source.ipBlocks[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.notIpBlocks) || x1.source.notIpBlocks == null || x1.source.notIpBlocks.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))))"
      message: "spec.rules[].from[].source.notIpBlocks[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.remoteIpBlocks) || x1.source.remoteIpBlocks == null || x1.source.remoteIpBlocks.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))))"
      message: "spec.rules[].from[].source.remoteIpBlocks[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.notRemoteIpBlocks) || x1.source.notRemoteIpBlocks == null || x1.source.notRemoteIpBlocks.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))))"
      message: "spec.rules[].from[].source.notRemoteIpBlocks[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || !has(x0.source.serviceAccounts) || (x0.source.serviceAccounts.size() <= 16)))"
      message: "spec.rules[].from[].source.serviceAccounts: is longer than 16"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.serviceAccounts) || x1.source.serviceAccounts == null || x1.source.serviceAccounts.all(x0, (x0.size() <= 320 && x0.matches('^[^*/]+(/[^*/]+)?$')))))"
      message: "spec.rules[].from[].source.serviceAccounts[]: must be NAME or NAMESPACE/NAME, without a wildcard"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.from) || x1.from == null || x1.from.all(x0, !has(x0.source) || !has(x0.source.notServiceAccounts) || (x0.source.notServiceAccounts.size() <= 16)))"
      message: "spec.rules[].from[].source.notServiceAccounts: is longer than 16"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.notServiceAccounts) || x1.source.notServiceAccounts == null || x1.source.notServiceAccounts.all(x0, (x0.size() <= 320 && x0.matches('^[^*/]+(/[^*/]+)?$')))))"
      message: "spec.rules[].from[].source.notServiceAccounts[]: must be NAME or NAMESPACE/NAME, without a wildcard"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.trustDomains) || x1.source.trustDomains == null || x1.source.trustDomains.all(x0, (x0.matches('^([*]?[^*/]*|[^*/]*[*])$')))))"
      message: "spec.rules[].from[].source.trustDomains[]: may have one wildcard at either end, and no slash"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.from) || x2.from == null || x2.from.all(x1, !has(x1.source) || !has(x1.source.notTrustDomains) || x1.source.notTrustDomains == null || x1.source.notTrustDomains.all(x0, (x0.matches('^([*]?[^*/]*|[^*/]*[*])$')))))"
      message: "spec.rules[].from[].source.notTrustDomains[]: may have one wildcard at either end, and no slash"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.to) || x1.to == null || x1.to.all(x0, (has(x0.operation) && dyn(x0.operation) != '')))"
      message: "spec.rules[].to[]: operation is required"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.to) || x1.to == null || x1.to.all(x0, !has(x0.operation) || (x0.operation.exists(k, x0.operation[k].size() > 0))))"
      message: "spec.rules[].to[].operation: must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.to) || x1.to == null || x1.to.all(x0, !has(x0.operation) || (x0.operation.all(k, !('' in x0.operation[k])))))"
      message: "spec.rules[].to[].operation: a value must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.to) || x2.to == null || x2.to.all(x1, !has(x1.operation) || !has(x1.operation.ports) || x1.operation.ports == null || x1.operation.ports.all(x0, (x0.matches('^[0-9]{1,5}$') && int(x0) <= 65535))))"
      message: "spec.rules[].to[].operation.ports[]: must be a port number"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.to) || x2.to == null || x2.to.all(x1, !has(x1.operation) || !has(x1.operation.notPorts) || x1.operation.notPorts == null || x1.operation.notPorts.all(x0, (x0.matches('^[0-9]{1,5}$') && int(x0) <= 65535))))"
      message: "spec.rules[].to[].operation.notPorts[]: must be a port number"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.to) || x2.to == null || x2.to.all(x1, !has(x1.operation) || !has(x1.operation.paths) || x1.operation.paths == null || x1.operation.paths.all(x0, (!x0.matches('[{}]') || !x0.matches('[{][*][*][}].*[{]') && x0.split('/').all(s, s in ['{*}', '{**}'] || !s.matches('[{}*]'))))))"
      message: "spec.rules[].to[].operation.paths[]: a template may only use {*} and a last {**}, as whole segments"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x2, !has(x2.to) || x2.to == null || x2.to.all(x1, !has(x1.operation) || !has(x1.operation.notPaths) || x1.operation.notPaths == null || x1.operation.notPaths.all(x0, (!x0.matches('[{}]') || !x0.matches('[{][*][*][}].*[{]') && x0.split('/').all(s, s in ['{*}', '{**}'] || !s.matches('[{}*]'))))))"
      message: "spec.rules[].to[].operation.notPaths[]: a template may only use {*} and a last {**}, as whole segments"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (has(x0.key) && dyn(x0.key) != '')))"
      message: "spec.rules[].when[]: key is required"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, !has(x0.key) || (x0.key.matches(r'^(source\\.(ip|namespace|serviceAccount|principal|trustDomain)|remote\\.ip|destination\\.(ip|port)|connection\\.sni|request\\.auth\\.(principal|audiences|presenter)|(request\\.headers|request\\.auth\\.claims|experimental\\.envoy\\.filters\\.).*\\[.+\\])$'))))"
      message: "spec.rules[].when[].key: is not a known attribute"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, ((x0.?values.orValue([]) + x0.?notValues.orValue([])).size() > 0)))"
      message: "spec.rules[].when[]: values or notValues is required"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (!('' in (x0.?values.orValue([]) + x0.?notValues.orValue([]))))))"
      message: "spec.rules[].when[]: a value must not be empty"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (!(x0.?key.orValue('') in ['destination.port']) || (x0.?values.orValue([]) + x0.?notValues.orValue([])).all(v, v.matches('^[0-9]{1,5}$') && int(v) <= 65535))))"
      message: "spec.rules[].when[]: a value must be a port number"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (!(x0.?key.orValue('') in ['source.ip', 'remote.ip', 'destination.ip']) || (x0.?values.orValue([]) + x0.?notValues.orValue([])).all(v, v.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))))"
      message: "spec.rules[].when[]: a value must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.rules) || variables.spec.rules == null || variables.spec.rules.all(x1, !has(x1.when) || x1.when == null || x1.when.all(x0, (!(x0.?key.orValue('') in ['source.serviceAccount']) || (x0.?values.orValue([]) + x0.?notValues.orValue([])).all(v, v.matches('^[^*/]+(/[^*/]+)?$')))))"
      message: "spec.rules[].when[]: a value must be NAME or NAMESPACE/NAME, without a wildcard"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-authorizationpolicies
spec:
  policyName: culvert-validate-authorizationpolicies
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-peerauthentications
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - security.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - peerauthentications
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector != null)"
      message: "spec.selector: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels != null)"
      message: "spec.selector.matchLabels: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0] != null))"
      message: "spec.selector.matchLabels{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.mtls) || (variables.spec.mtls != null)"
      message: "spec.mtls: has no value; set one or remove the key"
    - expression: "!has(variables.spec.mtls) || !has(variables.spec.mtls.mode) || (variables.spec.mtls.mode != null)"
      message: "spec.mtls.mode: has no value; set one or remove the key"
    - expression: "!has(variables.spec.portLevelMtls) || (variables.spec.portLevelMtls != null)"
      message: "spec.portLevelMtls: has no value; set one or remove the key"
    - expression: "!has(variables.spec.portLevelMtls) || variables.spec.portLevelMtls == null || variables.spec.portLevelMtls.all(x0, (variables.spec.portLevelMtls[x0] != null))"
      message: "spec.portLevelMtls{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.portLevelMtls) || variables.spec.portLevelMtls == null || variables.spec.portLevelMtls.all(x0, !has(variables.spec.portLevelMtls[x0].mode) || (variables.spec.portLevelMtls[x0].mode != null))"
      message: "spec.portLevelMtls{}.mode: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|mode|mtls|portLevelMtls|portLevelMtls\":[{][^{}]*|selector)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|mode|mtls|portLevelMtls|portLevelMtls\":[{][^{}]*|selector)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['mtls', 'portLevelMtls', 'selector']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['mtls', 'portLevelMtls', 'selector'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.mtls) || (variables.spec.mtls.all(k, k in ['mode']))"
      messageExpression: "'spec.mtls: unknown field:' + (has(variables.spec.mtls) ? (variables.spec.mtls.filter(k, !(k in ['mode'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.portLevelMtls) || variables.spec.portLevelMtls == null || variables.spec.portLevelMtls.all(x0, (variables.spec.portLevelMtls[x0].all(k, k in ['mode'])))"
      messageExpression: "'spec.portLevelMtls{}: unknown field:' + (has(variables.spec.portLevelMtls) ? variables.spec.portLevelMtls.map(x0, (variables.spec.portLevelMtls[x0].filter(k, !(k in ['mode'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "(!has(variables.spec.portLevelMtls) || variables.spec.?selector.?matchLabels.orValue({}).size() > 0)"
      message: "spec: portLevelMtls needs a selector"
    - expression: "!has(variables.spec.portLevelMtls) || (variables.spec.portLevelMtls != null && variables.spec.portLevelMtls.size() > 0)"
      message: "spec.portLevelMtls: must not be empty"
    - expression: "!has(variables.spec.portLevelMtls) || (variables.spec.portLevelMtls.all(k, k.matches('^[0-9]{1,5}$') && int(k) <= 65535 && int(k) > 0))"
      message: "spec.portLevelMtls: a key must be a port number"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-peerauthentications
spec:
  policyName: culvert-validate-peerauthentications
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-serviceentries
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - networking.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - serviceentries
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "(variables.spec.all(k, k in ['addresses', 'endpoints', 'exportTo', 'hosts', 'location', 'ports', 'resolution', 'subjectAltNames', 'workloadSelector']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['addresses', 'endpoints', 'exportTo', 'hosts', 'location', 'ports', 'resolution', 'subjectAltNames', 'workloadSelector'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x0, (x0.all(k, k in ['address', 'labels', 'locality', 'network', 'ports', 'serviceAccount', 'weight'])))"
      messageExpression: "'spec.endpoints[]: unknown field:' + (has(variables.spec.endpoints) ? variables.spec.endpoints.map(x0, (x0.filter(k, !(k in ['address', 'labels', 'locality', 'network', 'ports', 'serviceAccount', 'weight'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, (x0.all(k, k in ['name', 'number', 'protocol', 'targetPort'])))"
      messageExpression: "'spec.ports[]: unknown field:' + (has(variables.spec.ports) ? variables.spec.ports.map(x0, (x0.filter(k, !(k in ['name', 'number', 'protocol', 'targetPort'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.workloadSelector) || (variables.spec.workloadSelector.all(k, k in ['labels']))"
      messageExpression: "'spec.workloadSelector: unknown field:' + (has(variables.spec.workloadSelector) ? (variables.spec.workloadSelector.filter(k, !(k in ['labels'])).map(k, ' ' + k).join()) : '')"
    - expression: "(has(variables.spec.hosts) && dyn(variables.spec.hosts) != '')"
      message: "spec: hosts is required"
    - expression: "!has(variables.spec.hosts) || (variables.spec.hosts != null && variables.spec.hosts.size() > 0)"
      message: "spec.hosts: must not be empty"
    - expression: "!has(variables.spec.hosts) || (variables.spec.hosts.size() <= 256)"
      message: "spec.hosts: is longer than 256"
    - expression: "!has(variables.spec.hosts) || variables.spec.hosts == null || variables.spec.hosts.all(x0, (x0 != '*'))"
      message: "spec.hosts[]: must not be a bare wildcard"
    - expression: "!has(variables.spec.addresses) || (variables.spec.addresses.size() <= 256)"
      message: "spec.addresses: is longer than 256"
    - expression: "!has(variables.spec.addresses) || variables.spec.addresses == null || variables.spec.addresses.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))"
      message: "spec.addresses[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.ports) || (variables.spec.ports.size() <= 256)"
      message: "spec.ports: is longer than 256"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, (has(x0.number) && dyn(x0.number) != ''))"
      message: "spec.ports[]: number is required"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.ports[]: name is required"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, !has(x0.number) || (x0.number > 0 && x0.number <= 65535))"
      message: "spec.ports[].number: must be a port number"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, !has(x0.targetPort) || (x0.targetPort > 0 && x0.targetPort <= 65535))"
      message: "spec.ports[].targetPort: must be a port number"
    - expression: "!has(variables.spec.endpoints) || (variables.spec.endpoints.size() <= 4096)"
      message: "spec.endpoints: is longer than 4096"
    - expression: "(['workloadSelector', 'endpoints'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of workloadSelector, endpoints may be set"
    - expression: "!has(variables.spec.workloadSelector) || !has(variables.spec.workloadSelector.labels) || (variables.spec.workloadSelector.labels.all(k, k != '' && !k.contains('*') && !variables.spec.workloadSelector.labels[k].contains('*')))"
      message: "spec.workloadSelector.labels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.workloadSelector) || !has(variables.spec.workloadSelector.labels) || variables.spec.workloadSelector.labels == null || variables.spec.workloadSelector.labels.all(x0, (variables.spec.workloadSelector.labels[x0].size() <= 63))"
      message: "spec.workloadSelector.labels{}: is longer than 63"
    - expression: "(variables.spec.?resolution.orValue('NONE') in ['NONE', 'STATIC'] || !variables.spec.?addresses.orValue([]).exists(a, a.contains('/')))"
      message: "spec: a CIDR address needs resolution NONE or STATIC"
    - expression: "(variables.spec.?resolution.orValue('NONE') != 'NONE' || !has(variables.spec.endpoints))"
      message: "spec: resolution NONE takes no endpoints"
    - expression: "(variables.spec.?resolution.orValue('NONE') != 'DNS_ROUND_ROBIN' || variables.spec.?endpoints.orValue([]).size() <= 1)"
      message: "spec: resolution DNS_ROUND_ROBIN takes at most one endpoint"
    - expression: "!has(variables.spec.ports) || ([variables.spec.ports.map(p, p.number)].all(l, l.all(v, l.indexOf(v) == l.lastIndexOf(v))))"
      message: "spec.ports: each number may be used once"
    - expression: "!has(variables.spec.ports) || ([variables.spec.ports.map(p, p.name)].all(l, l.all(v, l.indexOf(v) == l.lastIndexOf(v))))"
      message: "spec.ports: each name may be used once"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x0, (has(x0.address) || has(x0.network)))"
      message: "spec.endpoints[]: address or network is required"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x0, !has(x0.address) || (x0.address.size() <= 256))"
      message: "spec.endpoints[].address: is longer than 256"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x0, !has(x0.labels) || (x0.labels.size() <= 256))"
      message: "spec.endpoints[].labels: is longer than 256"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x0, !has(x0.ports) || (x0.ports.size() <= 128))"
      message: "spec.endpoints[].ports: is longer than 128"
    - expression: "!has(variables.spec.endpoints) || variables.spec.endpoints == null || variables.spec.endpoints.all(x1, !has(x1.ports) || x1.ports == null || x1.ports.all(x0, (x1.ports[x0] > 0 && x1.ports[x0] <= 65535)))"
      message: "spec.endpoints[].ports{}: must be a port number"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-serviceentries
spec:
  policyName: culvert-validate-serviceentries
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-workloadentries
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - networking.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - workloadentries
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "(variables.spec.all(k, k in ['address', 'labels', 'locality', 'network', 'ports', 'serviceAccount', 'weight']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['address', 'labels', 'locality', 'network', 'ports', 'serviceAccount', 'weight'])).map(k, ' ' + k).join())"
    - expression: "(has(variables.spec.address) || has(variables.spec.network))"
      message: "spec: address or network is required"
    - expression: "!has(variables.spec.address) || (variables.spec.address.size() <= 256)"
      message: "spec.address: is longer than 256"
    - expression: "!has(variables.spec.labels) || (variables.spec.labels.size() <= 256)"
      message: "spec.labels: is longer than 256"
    - expression: "!has(variables.spec.ports) || (variables.spec.ports.size() <= 128)"
      message: "spec.ports: is longer than 128"
    - expression: "!has(variables.spec.ports) || variables.spec.ports == null || variables.spec.ports.all(x0, (variables.spec.ports[x0] > 0 && variables.spec.ports[x0] <= 65535))"
      message: "spec.ports{}: must be a port number"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-workloadentries
spec:
  policyName: culvert-validate-workloadentries
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-destinationrules
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - networking.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - destinationrules
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(caCertificates|credentialName|mode|subjectAltNames|tls)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(caCertificates|credentialName|mode|subjectAltNames|tls)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['exportTo', 'host', 'subsets', 'trafficPolicy', 'workloadSelector']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['exportTo', 'host', 'subsets', 'trafficPolicy', 'workloadSelector'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, (x0.all(k, k in ['labels', 'name', 'trafficPolicy'])))"
      messageExpression: "'spec.subsets[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (x0.filter(k, !(k in ['labels', 'name', 'trafficPolicy'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || (x0.trafficPolicy.all(k, k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'portLevelSettings', 'proxyProtocol', 'retryBudget', 'tls', 'tunnel'])))"
      messageExpression: "'spec.subsets[].trafficPolicy: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (x0.trafficPolicy.filter(k, !(k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'portLevelSettings', 'proxyProtocol', 'retryBudget', 'tls', 'tunnel'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.connectionPool) || (x0.trafficPolicy.connectionPool.all(k, k in ['http', 'tcp'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.connectionPool: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.connectionPool) ? (x0.trafficPolicy.connectionPool.filter(k, !(k in ['http', 'tcp'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.connectionPool) || !has(x0.trafficPolicy.connectionPool.http) || (x0.trafficPolicy.connectionPool.http.all(k, k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.connectionPool.http: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.connectionPool) ? (has(x0.trafficPolicy.connectionPool.http) ? (x0.trafficPolicy.connectionPool.http.filter(k, !(k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.connectionPool) || !has(x0.trafficPolicy.connectionPool.tcp) || (x0.trafficPolicy.connectionPool.tcp.all(k, k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.connectionPool.tcp: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.connectionPool) ? (has(x0.trafficPolicy.connectionPool.tcp) ? (x0.trafficPolicy.connectionPool.tcp.filter(k, !(k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.connectionPool) || !has(x0.trafficPolicy.connectionPool.tcp) || !has(x0.trafficPolicy.connectionPool.tcp.tcpKeepalive) || (x0.trafficPolicy.connectionPool.tcp.tcpKeepalive.all(k, k in ['interval', 'probes', 'time'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.connectionPool.tcp.tcpKeepalive: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.connectionPool) ? (has(x0.trafficPolicy.connectionPool.tcp) ? (has(x0.trafficPolicy.connectionPool.tcp.tcpKeepalive) ? (x0.trafficPolicy.connectionPool.tcp.tcpKeepalive.filter(k, !(k in ['interval', 'probes', 'time'])).map(k, ' ' + k).join()) : '') : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.loadBalancer) || (x0.trafficPolicy.loadBalancer.all(k, k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.loadBalancer) ? (x0.trafficPolicy.loadBalancer.filter(k, !(k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.loadBalancer) || !has(x0.trafficPolicy.loadBalancer.consistentHash) || (x0.trafficPolicy.loadBalancer.consistentHash.all(k, k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.consistentHash: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.loadBalancer) ? (has(x0.trafficPolicy.loadBalancer.consistentHash) ? (x0.trafficPolicy.loadBalancer.consistentHash.filter(k, !(k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.loadBalancer) || !has(x0.trafficPolicy.loadBalancer.consistentHash) || !has(x0.trafficPolicy.loadBalancer.consistentHash.httpCookie) || (x0.trafficPolicy.loadBalancer.consistentHash.httpCookie.all(k, k in ['name', 'path', 'ttl', 'attributes'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.consistentHash.httpCookie: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.loadBalancer) ? (has(x0.trafficPolicy.loadBalancer.consistentHash) ? (has(x0.trafficPolicy.loadBalancer.consistentHash.httpCookie) ? (x0.trafficPolicy.loadBalancer.consistentHash.httpCookie.filter(k, !(k in ['name', 'path', 'ttl', 'attributes'])).map(k, ' ' + k).join()) : '') : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.loadBalancer) || !has(x0.trafficPolicy.loadBalancer.localityLbSetting) || (x0.trafficPolicy.loadBalancer.localityLbSetting.all(k, k in ['distribute', 'enabled', 'failover', 'failoverPriority'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.localityLbSetting: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.loadBalancer) ? (has(x0.trafficPolicy.loadBalancer.localityLbSetting) ? (x0.trafficPolicy.loadBalancer.localityLbSetting.filter(k, !(k in ['distribute', 'enabled', 'failover', 'failoverPriority'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.loadBalancer) || !has(x1.trafficPolicy.loadBalancer.localityLbSetting) || !has(x1.trafficPolicy.loadBalancer.localityLbSetting.distribute) || x1.trafficPolicy.loadBalancer.localityLbSetting.distribute == null || x1.trafficPolicy.loadBalancer.localityLbSetting.distribute.all(x0, (x0.all(k, k in ['from', 'to']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.localityLbSetting.distribute[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.loadBalancer) ? (has(x1.trafficPolicy.loadBalancer.localityLbSetting) ? (has(x1.trafficPolicy.loadBalancer.localityLbSetting.distribute) ? x1.trafficPolicy.loadBalancer.localityLbSetting.distribute.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.loadBalancer) || !has(x1.trafficPolicy.loadBalancer.localityLbSetting) || !has(x1.trafficPolicy.loadBalancer.localityLbSetting.failover) || x1.trafficPolicy.loadBalancer.localityLbSetting.failover == null || x1.trafficPolicy.loadBalancer.localityLbSetting.failover.all(x0, (x0.all(k, k in ['from', 'to']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.localityLbSetting.failover[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.loadBalancer) ? (has(x1.trafficPolicy.loadBalancer.localityLbSetting) ? (has(x1.trafficPolicy.loadBalancer.localityLbSetting.failover) ? x1.trafficPolicy.loadBalancer.localityLbSetting.failover.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.loadBalancer) || !has(x0.trafficPolicy.loadBalancer.warmup) || (x0.trafficPolicy.loadBalancer.warmup.all(k, k in ['aggression', 'duration', 'minimumPercent'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.loadBalancer.warmup: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.loadBalancer) ? (has(x0.trafficPolicy.loadBalancer.warmup) ? (x0.trafficPolicy.loadBalancer.warmup.filter(k, !(k in ['aggression', 'duration', 'minimumPercent'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.outlierDetection) || (x0.trafficPolicy.outlierDetection.all(k, k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.outlierDetection: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.outlierDetection) ? (x0.trafficPolicy.outlierDetection.filter(k, !(k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, (x0.all(k, k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'port', 'tls']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (x0.filter(k, !(k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'port', 'tls'])).map(k, ' ' + k).join())).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || (x0.connectionPool.all(k, k in ['http', 'tcp']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].connectionPool: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (x0.connectionPool.filter(k, !(k in ['http', 'tcp'])).map(k, ' ' + k).join()) : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.http) || (x0.connectionPool.http.all(k, k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].connectionPool.http: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.http) ? (x0.connectionPool.http.filter(k, !(k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.tcp) || (x0.connectionPool.tcp.all(k, k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].connectionPool.tcp: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.tcp) ? (x0.connectionPool.tcp.filter(k, !(k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.tcp) || !has(x0.connectionPool.tcp.tcpKeepalive) || (x0.connectionPool.tcp.tcpKeepalive.all(k, k in ['interval', 'probes', 'time']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].connectionPool.tcp.tcpKeepalive: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.tcp) ? (has(x0.connectionPool.tcp.tcpKeepalive) ? (x0.connectionPool.tcp.tcpKeepalive.filter(k, !(k in ['interval', 'probes', 'time'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || (x0.loadBalancer.all(k, k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (x0.loadBalancer.filter(k, !(k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])).map(k, ' ' + k).join()) : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.consistentHash) || (x0.loadBalancer.consistentHash.all(k, k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.consistentHash: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.consistentHash) ? (x0.loadBalancer.consistentHash.filter(k, !(k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.consistentHash) || !has(x0.loadBalancer.consistentHash.httpCookie) || (x0.loadBalancer.consistentHash.httpCookie.all(k, k in ['name', 'path', 'ttl', 'attributes']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.consistentHash.httpCookie: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.consistentHash) ? (has(x0.loadBalancer.consistentHash.httpCookie) ? (x0.loadBalancer.consistentHash.httpCookie.filter(k, !(k in ['name', 'path', 'ttl', 'attributes'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.localityLbSetting) || (x0.loadBalancer.localityLbSetting.all(k, k in ['distribute', 'enabled', 'failover', 'failoverPriority']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.localityLbSetting) ? (x0.loadBalancer.localityLbSetting.filter(k, !(k in ['distribute', 'enabled', 'failover', 'failoverPriority'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x2, !has(x2.trafficPolicy) || !has(x2.trafficPolicy.portLevelSettings) || x2.trafficPolicy.portLevelSettings == null || x2.trafficPolicy.portLevelSettings.all(x1, !has(x1.loadBalancer) || !has(x1.loadBalancer.localityLbSetting) || !has(x1.loadBalancer.localityLbSetting.distribute) || x1.loadBalancer.localityLbSetting.distribute == null || x1.loadBalancer.localityLbSetting.distribute.all(x0, (x0.all(k, k in ['from', 'to'])))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting.distribute[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x2, (has(x2.trafficPolicy) ? (has(x2.trafficPolicy.portLevelSettings) ? x2.trafficPolicy.portLevelSettings.map(x1, (has(x1.loadBalancer) ? (has(x1.loadBalancer.localityLbSetting) ? (has(x1.loadBalancer.localityLbSetting.distribute) ? x1.loadBalancer.localityLbSetting.distribute.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x2, !has(x2.trafficPolicy) || !has(x2.trafficPolicy.portLevelSettings) || x2.trafficPolicy.portLevelSettings == null || x2.trafficPolicy.portLevelSettings.all(x1, !has(x1.loadBalancer) || !has(x1.loadBalancer.localityLbSetting) || !has(x1.loadBalancer.localityLbSetting.failover) || x1.loadBalancer.localityLbSetting.failover == null || x1.loadBalancer.localityLbSetting.failover.all(x0, (x0.all(k, k in ['from', 'to'])))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting.failover[]: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x2, (has(x2.trafficPolicy) ? (has(x2.trafficPolicy.portLevelSettings) ? x2.trafficPolicy.portLevelSettings.map(x1, (has(x1.loadBalancer) ? (has(x1.loadBalancer.localityLbSetting) ? (has(x1.loadBalancer.localityLbSetting.failover) ? x1.loadBalancer.localityLbSetting.failover.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.warmup) || (x0.loadBalancer.warmup.all(k, k in ['aggression', 'duration', 'minimumPercent']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].loadBalancer.warmup: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.warmup) ? (x0.loadBalancer.warmup.filter(k, !(k in ['aggression', 'duration', 'minimumPercent'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.outlierDetection) || (x0.outlierDetection.all(k, k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].outlierDetection: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.outlierDetection) ? (x0.outlierDetection.filter(k, !(k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])).map(k, ' ' + k).join()) : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.port) || (x0.port.all(k, k in ['number']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].port: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.port) ? (x0.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x1, !has(x1.trafficPolicy) || !has(x1.trafficPolicy.portLevelSettings) || x1.trafficPolicy.portLevelSettings == null || x1.trafficPolicy.portLevelSettings.all(x0, !has(x0.tls) || (x0.tls.all(k, k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames']))))"
      messageExpression: "'spec.subsets[].trafficPolicy.portLevelSettings[].tls: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x1, (has(x1.trafficPolicy) ? (has(x1.trafficPolicy.portLevelSettings) ? x1.trafficPolicy.portLevelSettings.map(x0, (has(x0.tls) ? (x0.tls.filter(k, !(k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])).map(k, ' ' + k).join()) : '')).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.proxyProtocol) || (x0.trafficPolicy.proxyProtocol.all(k, k in ['version'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.proxyProtocol: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.proxyProtocol) ? (x0.trafficPolicy.proxyProtocol.filter(k, !(k in ['version'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.retryBudget) || (x0.trafficPolicy.retryBudget.all(k, k in ['minRetryConcurrency', 'percent', 'budgetInterval'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.retryBudget: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.retryBudget) ? (x0.trafficPolicy.retryBudget.filter(k, !(k in ['minRetryConcurrency', 'percent', 'budgetInterval'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, !has(x0.trafficPolicy) || !has(x0.trafficPolicy.tls) || (x0.trafficPolicy.tls.all(k, k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])))"
      messageExpression: "'spec.subsets[].trafficPolicy.tls: unknown field:' + (has(variables.spec.subsets) ? variables.spec.subsets.map(x0, (has(x0.trafficPolicy) ? (has(x0.trafficPolicy.tls) ? (x0.trafficPolicy.tls.filter(k, !(k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.trafficPolicy) || (variables.spec.trafficPolicy.all(k, k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'portLevelSettings', 'proxyProtocol', 'retryBudget', 'tls', 'tunnel']))"
      messageExpression: "'spec.trafficPolicy: unknown field:' + (has(variables.spec.trafficPolicy) ? (variables.spec.trafficPolicy.filter(k, !(k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'portLevelSettings', 'proxyProtocol', 'retryBudget', 'tls', 'tunnel'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.connectionPool) || (variables.spec.trafficPolicy.connectionPool.all(k, k in ['http', 'tcp']))"
      messageExpression: "'spec.trafficPolicy.connectionPool: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.connectionPool) ? (variables.spec.trafficPolicy.connectionPool.filter(k, !(k in ['http', 'tcp'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.connectionPool) || !has(variables.spec.trafficPolicy.connectionPool.http) || (variables.spec.trafficPolicy.connectionPool.http.all(k, k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive']))"
      messageExpression: "'spec.trafficPolicy.connectionPool.http: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.connectionPool) ? (has(variables.spec.trafficPolicy.connectionPool.http) ? (variables.spec.trafficPolicy.connectionPool.http.filter(k, !(k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])).map(k, ' ' + k).join()) : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.connectionPool) || !has(variables.spec.trafficPolicy.connectionPool.tcp) || (variables.spec.trafficPolicy.connectionPool.tcp.all(k, k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive']))"
      messageExpression: "'spec.trafficPolicy.connectionPool.tcp: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.connectionPool) ? (has(variables.spec.trafficPolicy.connectionPool.tcp) ? (variables.spec.trafficPolicy.connectionPool.tcp.filter(k, !(k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])).map(k, ' ' + k).join()) : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.connectionPool) || !has(variables.spec.trafficPolicy.connectionPool.tcp) || !has(variables.spec.trafficPolicy.connectionPool.tcp.tcpKeepalive) || (variables.spec.trafficPolicy.connectionPool.tcp.tcpKeepalive.all(k, k in ['interval', 'probes', 'time']))"
      messageExpression: "'spec.trafficPolicy.connectionPool.tcp.tcpKeepalive: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.connectionPool) ? (has(variables.spec.trafficPolicy.connectionPool.tcp) ? (has(variables.spec.trafficPolicy.connectionPool.tcp.tcpKeepalive) ? (variables.spec.trafficPolicy.connectionPool.tcp.tcpKeepalive.filter(k, !(k in ['interval', 'probes', 'time'])).map(k, ' ' + k).join()) : '') : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || (variables.spec.trafficPolicy.loadBalancer.all(k, k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting']))"
      messageExpression: "'spec.trafficPolicy.loadBalancer: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (variables.spec.trafficPolicy.loadBalancer.filter(k, !(k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.consistentHash) || (variables.spec.trafficPolicy.loadBalancer.consistentHash.all(k, k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp']))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.consistentHash: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.consistentHash) ? (variables.spec.trafficPolicy.loadBalancer.consistentHash.filter(k, !(k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])).map(k, ' ' + k).join()) : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.consistentHash) || !has(variables.spec.trafficPolicy.loadBalancer.consistentHash.httpCookie) || (variables.spec.trafficPolicy.loadBalancer.consistentHash.httpCookie.all(k, k in ['name', 'path', 'ttl', 'attributes']))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.consistentHash.httpCookie: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.consistentHash) ? (has(variables.spec.trafficPolicy.loadBalancer.consistentHash.httpCookie) ? (variables.spec.trafficPolicy.loadBalancer.consistentHash.httpCookie.filter(k, !(k in ['name', 'path', 'ttl', 'attributes'])).map(k, ' ' + k).join()) : '') : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) || (variables.spec.trafficPolicy.loadBalancer.localityLbSetting.all(k, k in ['distribute', 'enabled', 'failover', 'failoverPriority']))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.localityLbSetting: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) ? (variables.spec.trafficPolicy.loadBalancer.localityLbSetting.filter(k, !(k in ['distribute', 'enabled', 'failover', 'failoverPriority'])).map(k, ' ' + k).join()) : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) || !has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting.distribute) || variables.spec.trafficPolicy.loadBalancer.localityLbSetting.distribute == null || variables.spec.trafficPolicy.loadBalancer.localityLbSetting.distribute.all(x0, (x0.all(k, k in ['from', 'to'])))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.localityLbSetting.distribute[]: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) ? (has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting.distribute) ? variables.spec.trafficPolicy.loadBalancer.localityLbSetting.distribute.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) || !has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting.failover) || variables.spec.trafficPolicy.loadBalancer.localityLbSetting.failover == null || variables.spec.trafficPolicy.loadBalancer.localityLbSetting.failover.all(x0, (x0.all(k, k in ['from', 'to'])))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.localityLbSetting.failover[]: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting) ? (has(variables.spec.trafficPolicy.loadBalancer.localityLbSetting.failover) ? variables.spec.trafficPolicy.loadBalancer.localityLbSetting.failover.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.loadBalancer) || !has(variables.spec.trafficPolicy.loadBalancer.warmup) || (variables.spec.trafficPolicy.loadBalancer.warmup.all(k, k in ['aggression', 'duration', 'minimumPercent']))"
      messageExpression: "'spec.trafficPolicy.loadBalancer.warmup: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.loadBalancer) ? (has(variables.spec.trafficPolicy.loadBalancer.warmup) ? (variables.spec.trafficPolicy.loadBalancer.warmup.filter(k, !(k in ['aggression', 'duration', 'minimumPercent'])).map(k, ' ' + k).join()) : '') : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.outlierDetection) || (variables.spec.trafficPolicy.outlierDetection.all(k, k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes']))"
      messageExpression: "'spec.trafficPolicy.outlierDetection: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.outlierDetection) ? (variables.spec.trafficPolicy.outlierDetection.filter(k, !(k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, (x0.all(k, k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'port', 'tls'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[]: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (x0.filter(k, !(k in ['connectionPool', 'loadBalancer', 'outlierDetection', 'port', 'tls'])).map(k, ' ' + k).join())).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || (x0.connectionPool.all(k, k in ['http', 'tcp'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].connectionPool: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (x0.connectionPool.filter(k, !(k in ['http', 'tcp'])).map(k, ' ' + k).join()) : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.http) || (x0.connectionPool.http.all(k, k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].connectionPool.http: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.http) ? (x0.connectionPool.http.filter(k, !(k in ['h2UpgradePolicy', 'http1MaxPendingRequests', 'http2MaxRequests', 'idleTimeout', 'maxConcurrentStreams', 'maxRequestsPerConnection', 'maxRetries', 'useClientProtocol', 'http2KeepAlive'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.tcp) || (x0.connectionPool.tcp.all(k, k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].connectionPool.tcp: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.tcp) ? (x0.connectionPool.tcp.filter(k, !(k in ['connectTimeout', 'idleTimeout', 'maxConnectionDuration', 'maxConnections', 'tcpKeepalive'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.connectionPool) || !has(x0.connectionPool.tcp) || !has(x0.connectionPool.tcp.tcpKeepalive) || (x0.connectionPool.tcp.tcpKeepalive.all(k, k in ['interval', 'probes', 'time'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].connectionPool.tcp.tcpKeepalive: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.connectionPool) ? (has(x0.connectionPool.tcp) ? (has(x0.connectionPool.tcp.tcpKeepalive) ? (x0.connectionPool.tcp.tcpKeepalive.filter(k, !(k in ['interval', 'probes', 'time'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || (x0.loadBalancer.all(k, k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (x0.loadBalancer.filter(k, !(k in ['consistentHash', 'localityLbSetting', 'simple', 'warmup', 'warmupDurationSecs', 'backendUtilization', 'zoneAwareLbSetting'])).map(k, ' ' + k).join()) : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.consistentHash) || (x0.loadBalancer.consistentHash.all(k, k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.consistentHash: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.consistentHash) ? (x0.loadBalancer.consistentHash.filter(k, !(k in ['httpCookie', 'httpHeaderName', 'httpQueryParameterName', 'maglev', 'minimumRingSize', 'ringHash', 'useSourceIp'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.consistentHash) || !has(x0.loadBalancer.consistentHash.httpCookie) || (x0.loadBalancer.consistentHash.httpCookie.all(k, k in ['name', 'path', 'ttl', 'attributes'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.consistentHash.httpCookie: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.consistentHash) ? (has(x0.loadBalancer.consistentHash.httpCookie) ? (x0.loadBalancer.consistentHash.httpCookie.filter(k, !(k in ['name', 'path', 'ttl', 'attributes'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.localityLbSetting) || (x0.loadBalancer.localityLbSetting.all(k, k in ['distribute', 'enabled', 'failover', 'failoverPriority'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.localityLbSetting) ? (x0.loadBalancer.localityLbSetting.filter(k, !(k in ['distribute', 'enabled', 'failover', 'failoverPriority'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x1, !has(x1.loadBalancer) || !has(x1.loadBalancer.localityLbSetting) || !has(x1.loadBalancer.localityLbSetting.distribute) || x1.loadBalancer.localityLbSetting.distribute == null || x1.loadBalancer.localityLbSetting.distribute.all(x0, (x0.all(k, k in ['from', 'to']))))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting.distribute[]: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x1, (has(x1.loadBalancer) ? (has(x1.loadBalancer.localityLbSetting) ? (has(x1.loadBalancer.localityLbSetting.distribute) ? x1.loadBalancer.localityLbSetting.distribute.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x1, !has(x1.loadBalancer) || !has(x1.loadBalancer.localityLbSetting) || !has(x1.loadBalancer.localityLbSetting.failover) || x1.loadBalancer.localityLbSetting.failover == null || x1.loadBalancer.localityLbSetting.failover.all(x0, (x0.all(k, k in ['from', 'to']))))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.localityLbSetting.failover[]: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x1, (has(x1.loadBalancer) ? (has(x1.loadBalancer.localityLbSetting) ? (has(x1.loadBalancer.localityLbSetting.failover) ? x1.loadBalancer.localityLbSetting.failover.map(x0, (x0.filter(k, !(k in ['from', 'to'])).map(k, ' ' + k).join())).join() : '') : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.loadBalancer) || !has(x0.loadBalancer.warmup) || (x0.loadBalancer.warmup.all(k, k in ['aggression', 'duration', 'minimumPercent'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].loadBalancer.warmup: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.loadBalancer) ? (has(x0.loadBalancer.warmup) ? (x0.loadBalancer.warmup.filter(k, !(k in ['aggression', 'duration', 'minimumPercent'])).map(k, ' ' + k).join()) : '') : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.outlierDetection) || (x0.outlierDetection.all(k, k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].outlierDetection: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.outlierDetection) ? (x0.outlierDetection.filter(k, !(k in ['baseEjectionTime', 'consecutive5xxErrors', 'consecutiveGatewayErrors', 'consecutiveLocalOriginFailures', 'interval', 'maxEjectionPercent', 'minHealthPercent', 'splitExternalLocalOriginErrors', 'consecutiveErrors', 'outlierDetectionHttpErrorCodes'])).map(k, ' ' + k).join()) : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.port) || (x0.port.all(k, k in ['number'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].port: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.port) ? (x0.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.portLevelSettings) || variables.spec.trafficPolicy.portLevelSettings == null || variables.spec.trafficPolicy.portLevelSettings.all(x0, !has(x0.tls) || (x0.tls.all(k, k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])))"
      messageExpression: "'spec.trafficPolicy.portLevelSettings[].tls: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.portLevelSettings) ? variables.spec.trafficPolicy.portLevelSettings.map(x0, (has(x0.tls) ? (x0.tls.filter(k, !(k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])).map(k, ' ' + k).join()) : '')).join() : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.proxyProtocol) || (variables.spec.trafficPolicy.proxyProtocol.all(k, k in ['version']))"
      messageExpression: "'spec.trafficPolicy.proxyProtocol: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.proxyProtocol) ? (variables.spec.trafficPolicy.proxyProtocol.filter(k, !(k in ['version'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.retryBudget) || (variables.spec.trafficPolicy.retryBudget.all(k, k in ['minRetryConcurrency', 'percent', 'budgetInterval']))"
      messageExpression: "'spec.trafficPolicy.retryBudget: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.retryBudget) ? (variables.spec.trafficPolicy.retryBudget.filter(k, !(k in ['minRetryConcurrency', 'percent', 'budgetInterval'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.trafficPolicy) || !has(variables.spec.trafficPolicy.tls) || (variables.spec.trafficPolicy.tls.all(k, k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames']))"
      messageExpression: "'spec.trafficPolicy.tls: unknown field:' + (has(variables.spec.trafficPolicy) ? (has(variables.spec.trafficPolicy.tls) ? (variables.spec.trafficPolicy.tls.filter(k, !(k in ['caCertificates', 'caCrl', 'clientCertificate', 'credentialName', 'insecureSkipVerify', 'mode', 'privateKey', 'sni', 'subjectAltNames'])).map(k, ' ' + k).join()) : '') : '')"
    - expression: "!has(variables.spec.workloadSelector) || (variables.spec.workloadSelector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.workloadSelector: unknown field:' + (has(variables.spec.workloadSelector) ? (variables.spec.workloadSelector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "(has(variables.spec.host) && dyn(variables.spec.host) != '')"
      message: "spec: host is required"
    - expression: "!has(variables.spec.subsets) || variables.spec.subsets == null || variables.spec.subsets.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.subsets[]: name is required"
    - expression: "!has(variables.spec.workloadSelector) || !has(variables.spec.workloadSelector.matchLabels) || (variables.spec.workloadSelector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.workloadSelector.matchLabels[k].contains('*')))"
      message: "spec.workloadSelector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.workloadSelector) || !has(variables.spec.workloadSelector.matchLabels) || variables.spec.workloadSelector.matchLabels == null || variables.spec.workloadSelector.matchLabels.all(x0, (variables.spec.workloadSelector.matchLabels[x0].size() <= 63))"
      message: "spec.workloadSelector.matchLabels{}: is longer than 63"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-destinationrules
spec:
  policyName: culvert-validate-destinationrules
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-virtualservices
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - networking.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - virtualservices
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "(variables.spec.all(k, k in ['exportTo', 'gateways', 'hosts', 'http', 'tcp', 'tls']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['exportTo', 'gateways', 'hosts', 'http', 'tcp', 'tls'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, (x0.all(k, k in ['corsPolicy', 'delegate', 'directResponse', 'fault', 'headers', 'match', 'mirror', 'mirrorPercent', 'mirrorPercentage', 'mirrors', 'name', 'redirect', 'retries', 'rewrite', 'route', 'timeout', 'mirror_percent'])))"
      messageExpression: "'spec.http[]: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (x0.filter(k, !(k in ['corsPolicy', 'delegate', 'directResponse', 'fault', 'headers', 'match', 'mirror', 'mirrorPercent', 'mirrorPercentage', 'mirrors', 'name', 'redirect', 'retries', 'rewrite', 'route', 'timeout', 'mirror_percent'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.corsPolicy) || (x0.corsPolicy.all(k, k in ['allowCredentials', 'allowHeaders', 'allowMethods', 'allowOrigin', 'allowOrigins', 'exposeHeaders', 'maxAge', 'unmatchedPreflights'])))"
      messageExpression: "'spec.http[].corsPolicy: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.corsPolicy) ? (x0.corsPolicy.filter(k, !(k in ['allowCredentials', 'allowHeaders', 'allowMethods', 'allowOrigin', 'allowOrigins', 'exposeHeaders', 'maxAge', 'unmatchedPreflights'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.corsPolicy) || !has(x1.corsPolicy.allowOrigins) || x1.corsPolicy.allowOrigins == null || x1.corsPolicy.allowOrigins.all(x0, (x0.all(k, k in ['exact', 'prefix', 'regex']))))"
      messageExpression: "'spec.http[].corsPolicy.allowOrigins[]: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.corsPolicy) ? (has(x1.corsPolicy.allowOrigins) ? x1.corsPolicy.allowOrigins.map(x0, (x0.filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join())).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.delegate) || (x0.delegate.all(k, k in ['name', 'namespace'])))"
      messageExpression: "'spec.http[].delegate: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.delegate) ? (x0.delegate.filter(k, !(k in ['name', 'namespace'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.directResponse) || (x0.directResponse.all(k, k in ['body', 'status'])))"
      messageExpression: "'spec.http[].directResponse: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.directResponse) ? (x0.directResponse.filter(k, !(k in ['body', 'status'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.directResponse) || !has(x0.directResponse.body) || (x0.directResponse.body.all(k, k in ['bytes', 'string'])))"
      messageExpression: "'spec.http[].directResponse.body: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.directResponse) ? (has(x0.directResponse.body) ? (x0.directResponse.body.filter(k, !(k in ['bytes', 'string'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.fault) || (x0.fault.all(k, k in ['abort', 'delay'])))"
      messageExpression: "'spec.http[].fault: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.fault) ? (x0.fault.filter(k, !(k in ['abort', 'delay'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.fault) || !has(x0.fault.abort) || (x0.fault.abort.all(k, k in ['grpcStatus', 'httpStatus', 'percentage', 'http2Error'])))"
      messageExpression: "'spec.http[].fault.abort: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.fault) ? (has(x0.fault.abort) ? (x0.fault.abort.filter(k, !(k in ['grpcStatus', 'httpStatus', 'percentage', 'http2Error'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.fault) || !has(x0.fault.abort) || !has(x0.fault.abort.percentage) || (x0.fault.abort.percentage.all(k, k in ['value'])))"
      messageExpression: "'spec.http[].fault.abort.percentage: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.fault) ? (has(x0.fault.abort) ? (has(x0.fault.abort.percentage) ? (x0.fault.abort.percentage.filter(k, !(k in ['value'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.fault) || !has(x0.fault.delay) || (x0.fault.delay.all(k, k in ['fixedDelay', 'percent', 'percentage', 'exponentialDelay'])))"
      messageExpression: "'spec.http[].fault.delay: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.fault) ? (has(x0.fault.delay) ? (x0.fault.delay.filter(k, !(k in ['fixedDelay', 'percent', 'percentage', 'exponentialDelay'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.fault) || !has(x0.fault.delay) || !has(x0.fault.delay.percentage) || (x0.fault.delay.percentage.all(k, k in ['value'])))"
      messageExpression: "'spec.http[].fault.delay.percentage: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.fault) ? (has(x0.fault.delay) ? (has(x0.fault.delay.percentage) ? (x0.fault.delay.percentage.filter(k, !(k in ['value'])).map(k, ' ' + k).join()) : '') : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.headers) || (x0.headers.all(k, k in ['request', 'response'])))"
      messageExpression: "'spec.http[].headers: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.headers) ? (x0.headers.filter(k, !(k in ['request', 'response'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.headers) || !has(x0.headers.request) || (x0.headers.request.all(k, k in ['add', 'remove', 'set'])))"
      messageExpression: "'spec.http[].headers.request: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.headers) ? (has(x0.headers.request) ? (x0.headers.request.filter(k, !(k in ['add', 'remove', 'set'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.headers) || !has(x0.headers.response) || (x0.headers.response.all(k, k in ['add', 'remove', 'set'])))"
      messageExpression: "'spec.http[].headers.response: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.headers) ? (has(x0.headers.response) ? (x0.headers.response.filter(k, !(k in ['add', 'remove', 'set'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, (x0.all(k, k in ['authority', 'gateways', 'headers', 'ignoreUriCase', 'method', 'name', 'port', 'queryParams', 'scheme', 'sourceLabels', 'sourceNamespace', 'statPrefix', 'uri', 'withoutHeaders']))))"
      messageExpression: "'spec.http[].match[]: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.match) ? x1.match.map(x0, (x0.filter(k, !(k in ['authority', 'gateways', 'headers', 'ignoreUriCase', 'method', 'name', 'port', 'queryParams', 'scheme', 'sourceLabels', 'sourceNamespace', 'statPrefix', 'uri', 'withoutHeaders'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, !has(x0.authority) || (x0.authority.all(k, k in ['exact', 'prefix', 'regex']))))"
      messageExpression: "'spec.http[].match[].authority: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.match) ? x1.match.map(x0, (has(x0.authority) ? (x0.authority.filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x2, !has(x2.match) || x2.match == null || x2.match.all(x1, !has(x1.headers) || x1.headers == null || x1.headers.all(x0, (x1.headers[x0].all(k, k in ['exact', 'prefix', 'regex'])))))"
      messageExpression: "'spec.http[].match[].headers{}: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x2, (has(x2.match) ? x2.match.map(x1, (has(x1.headers) ? x1.headers.map(x0, (x1.headers[x0].filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join())).join() : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, !has(x0.method) || (x0.method.all(k, k in ['exact', 'prefix', 'regex']))))"
      messageExpression: "'spec.http[].match[].method: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.match) ? x1.match.map(x0, (has(x0.method) ? (x0.method.filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x2, !has(x2.match) || x2.match == null || x2.match.all(x1, !has(x1.queryParams) || x1.queryParams == null || x1.queryParams.all(x0, (x1.queryParams[x0].all(k, k in ['exact', 'prefix', 'regex'])))))"
      messageExpression: "'spec.http[].match[].queryParams{}: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x2, (has(x2.match) ? x2.match.map(x1, (has(x1.queryParams) ? x1.queryParams.map(x0, (x1.queryParams[x0].filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join())).join() : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, !has(x0.scheme) || (x0.scheme.all(k, k in ['exact', 'prefix', 'regex']))))"
      messageExpression: "'spec.http[].match[].scheme: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.match) ? x1.match.map(x0, (has(x0.scheme) ? (x0.scheme.filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, !has(x0.uri) || (x0.uri.all(k, k in ['exact', 'prefix', 'regex']))))"
      messageExpression: "'spec.http[].match[].uri: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.match) ? x1.match.map(x0, (has(x0.uri) ? (x0.uri.filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x2, !has(x2.match) || x2.match == null || x2.match.all(x1, !has(x1.withoutHeaders) || x1.withoutHeaders == null || x1.withoutHeaders.all(x0, (x1.withoutHeaders[x0].all(k, k in ['exact', 'prefix', 'regex'])))))"
      messageExpression: "'spec.http[].match[].withoutHeaders{}: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x2, (has(x2.match) ? x2.match.map(x1, (has(x1.withoutHeaders) ? x1.withoutHeaders.map(x0, (x1.withoutHeaders[x0].filter(k, !(k in ['exact', 'prefix', 'regex'])).map(k, ' ' + k).join())).join() : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.mirror) || (x0.mirror.all(k, k in ['host', 'port', 'subset'])))"
      messageExpression: "'spec.http[].mirror: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.mirror) ? (x0.mirror.filter(k, !(k in ['host', 'port', 'subset'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.mirror) || !has(x0.mirror.port) || (x0.mirror.port.all(k, k in ['number'])))"
      messageExpression: "'spec.http[].mirror.port: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.mirror) ? (has(x0.mirror.port) ? (x0.mirror.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.mirrorPercentage) || (x0.mirrorPercentage.all(k, k in ['value'])))"
      messageExpression: "'spec.http[].mirrorPercentage: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.mirrorPercentage) ? (x0.mirrorPercentage.filter(k, !(k in ['value'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, (x0.all(k, k in ['destination', 'percentage']))))"
      messageExpression: "'spec.http[].mirrors[]: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.mirrors) ? x1.mirrors.map(x0, (x0.filter(k, !(k in ['destination', 'percentage'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, !has(x0.destination) || (x0.destination.all(k, k in ['host', 'port', 'subset']))))"
      messageExpression: "'spec.http[].mirrors[].destination: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.mirrors) ? x1.mirrors.map(x0, (has(x0.destination) ? (x0.destination.filter(k, !(k in ['host', 'port', 'subset'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, !has(x0.destination) || !has(x0.destination.port) || (x0.destination.port.all(k, k in ['number']))))"
      messageExpression: "'spec.http[].mirrors[].destination.port: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.mirrors) ? x1.mirrors.map(x0, (has(x0.destination) ? (has(x0.destination.port) ? (x0.destination.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, !has(x0.percentage) || (x0.percentage.all(k, k in ['value']))))"
      messageExpression: "'spec.http[].mirrors[].percentage: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.mirrors) ? x1.mirrors.map(x0, (has(x0.percentage) ? (x0.percentage.filter(k, !(k in ['value'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.redirect) || (x0.redirect.all(k, k in ['authority', 'derivePort', 'port', 'prefixRewrite', 'redirectCode', 'scheme', 'uri'])))"
      messageExpression: "'spec.http[].redirect: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.redirect) ? (x0.redirect.filter(k, !(k in ['authority', 'derivePort', 'port', 'prefixRewrite', 'redirectCode', 'scheme', 'uri'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.retries) || (x0.retries.all(k, k in ['attempts', 'backoff', 'perTryTimeout', 'retryIgnorePreviousHosts', 'retryOn', 'retryRemoteLocalities'])))"
      messageExpression: "'spec.http[].retries: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.retries) ? (x0.retries.filter(k, !(k in ['attempts', 'backoff', 'perTryTimeout', 'retryIgnorePreviousHosts', 'retryOn', 'retryRemoteLocalities'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.rewrite) || (x0.rewrite.all(k, k in ['authority', 'uri', 'uriRegexRewrite'])))"
      messageExpression: "'spec.http[].rewrite: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.rewrite) ? (x0.rewrite.filter(k, !(k in ['authority', 'uri', 'uriRegexRewrite'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.rewrite) || !has(x0.rewrite.uriRegexRewrite) || (x0.rewrite.uriRegexRewrite.all(k, k in ['match', 'rewrite'])))"
      messageExpression: "'spec.http[].rewrite.uriRegexRewrite: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x0, (has(x0.rewrite) ? (has(x0.rewrite.uriRegexRewrite) ? (x0.rewrite.uriRegexRewrite.filter(k, !(k in ['match', 'rewrite'])).map(k, ' ' + k).join()) : '') : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (x0.all(k, k in ['destination', 'headers', 'weight']))))"
      messageExpression: "'spec.http[].route[]: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (x0.filter(k, !(k in ['destination', 'headers', 'weight'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (x0.destination.all(k, k in ['host', 'port', 'subset']))))"
      messageExpression: "'spec.http[].route[].destination: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (x0.destination.filter(k, !(k in ['host', 'port', 'subset'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || !has(x0.destination.port) || (x0.destination.port.all(k, k in ['number']))))"
      messageExpression: "'spec.http[].route[].destination.port: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (has(x0.destination.port) ? (x0.destination.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.headers) || (x0.headers.all(k, k in ['request', 'response']))))"
      messageExpression: "'spec.http[].route[].headers: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.headers) ? (x0.headers.filter(k, !(k in ['request', 'response'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.headers) || !has(x0.headers.request) || (x0.headers.request.all(k, k in ['add', 'remove', 'set']))))"
      messageExpression: "'spec.http[].route[].headers.request: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.headers) ? (has(x0.headers.request) ? (x0.headers.request.filter(k, !(k in ['add', 'remove', 'set'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.headers) || !has(x0.headers.response) || (x0.headers.response.all(k, k in ['add', 'remove', 'set']))))"
      messageExpression: "'spec.http[].route[].headers.response: unknown field:' + (has(variables.spec.http) ? variables.spec.http.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.headers) ? (has(x0.headers.response) ? (x0.headers.response.filter(k, !(k in ['add', 'remove', 'set'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x0, (x0.all(k, k in ['match', 'route'])))"
      messageExpression: "'spec.tcp[]: unknown field:' + (has(variables.spec.tcp) ? variables.spec.tcp.map(x0, (x0.filter(k, !(k in ['match', 'route'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, (x0.all(k, k in ['destinationSubnets', 'gateways', 'port', 'sourceLabels', 'sourceNamespace', 'sourceSubnet']))))"
      messageExpression: "'spec.tcp[].match[]: unknown field:' + (has(variables.spec.tcp) ? variables.spec.tcp.map(x1, (has(x1.match) ? x1.match.map(x0, (x0.filter(k, !(k in ['destinationSubnets', 'gateways', 'port', 'sourceLabels', 'sourceNamespace', 'sourceSubnet'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (x0.all(k, k in ['destination', 'weight']))))"
      messageExpression: "'spec.tcp[].route[]: unknown field:' + (has(variables.spec.tcp) ? variables.spec.tcp.map(x1, (has(x1.route) ? x1.route.map(x0, (x0.filter(k, !(k in ['destination', 'weight'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (x0.destination.all(k, k in ['host', 'port', 'subset']))))"
      messageExpression: "'spec.tcp[].route[].destination: unknown field:' + (has(variables.spec.tcp) ? variables.spec.tcp.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (x0.destination.filter(k, !(k in ['host', 'port', 'subset'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || !has(x0.destination.port) || (x0.destination.port.all(k, k in ['number']))))"
      messageExpression: "'spec.tcp[].route[].destination.port: unknown field:' + (has(variables.spec.tcp) ? variables.spec.tcp.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (has(x0.destination.port) ? (x0.destination.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x0, (x0.all(k, k in ['match', 'route'])))"
      messageExpression: "'spec.tls[]: unknown field:' + (has(variables.spec.tls) ? variables.spec.tls.map(x0, (x0.filter(k, !(k in ['match', 'route'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, (x0.all(k, k in ['destinationSubnets', 'gateways', 'port', 'sniHosts', 'sourceLabels', 'sourceNamespace']))))"
      messageExpression: "'spec.tls[].match[]: unknown field:' + (has(variables.spec.tls) ? variables.spec.tls.map(x1, (has(x1.match) ? x1.match.map(x0, (x0.filter(k, !(k in ['destinationSubnets', 'gateways', 'port', 'sniHosts', 'sourceLabels', 'sourceNamespace'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (x0.all(k, k in ['destination', 'weight']))))"
      messageExpression: "'spec.tls[].route[]: unknown field:' + (has(variables.spec.tls) ? variables.spec.tls.map(x1, (has(x1.route) ? x1.route.map(x0, (x0.filter(k, !(k in ['destination', 'weight'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (x0.destination.all(k, k in ['host', 'port', 'subset']))))"
      messageExpression: "'spec.tls[].route[].destination: unknown field:' + (has(variables.spec.tls) ? variables.spec.tls.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (x0.destination.filter(k, !(k in ['host', 'port', 'subset'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || !has(x0.destination.port) || (x0.destination.port.all(k, k in ['number']))))"
      messageExpression: "'spec.tls[].route[].destination.port: unknown field:' + (has(variables.spec.tls) ? variables.spec.tls.map(x1, (has(x1.route) ? x1.route.map(x0, (has(x0.destination) ? (has(x0.destination.port) ? (x0.destination.port.filter(k, !(k in ['number'])).map(k, ' ' + k).join()) : '') : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (has(x0.destination) && dyn(x0.destination) != '')))"
      message: "spec.http[].route[]: destination is required"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (has(x0.destination.host) && dyn(x0.destination.host) != '')))"
      message: "spec.http[].route[].destination: host is required"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, (has(x0.destination) && dyn(x0.destination) != '')))"
      message: "spec.http[].mirrors[]: destination is required"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x1, !has(x1.mirrors) || x1.mirrors == null || x1.mirrors.all(x0, !has(x0.destination) || (has(x0.destination.host) && dyn(x0.destination.host) != '')))"
      message: "spec.http[].mirrors[].destination: host is required"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (has(x0.destination) && dyn(x0.destination) != '')))"
      message: "spec.tcp[].route[]: destination is required"
    - expression: "!has(variables.spec.tcp) || variables.spec.tcp == null || variables.spec.tcp.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (has(x0.destination.host) && dyn(x0.destination.host) != '')))"
      message: "spec.tcp[].route[].destination: host is required"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, (has(x0.destination) && dyn(x0.destination) != '')))"
      message: "spec.tls[].route[]: destination is required"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.route) || x1.route == null || x1.route.all(x0, !has(x0.destination) || (has(x0.destination.host) && dyn(x0.destination.host) != '')))"
      message: "spec.tls[].route[].destination: host is required"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.mirror) || (has(x0.mirror.host) && dyn(x0.mirror.host) != ''))"
      message: "spec.http[].mirror: host is required"
    - expression: "!has(variables.spec.http) || variables.spec.http == null || variables.spec.http.all(x0, !has(x0.directResponse) || (has(x0.directResponse.status) && dyn(x0.directResponse.status) != ''))"
      message: "spec.http[].directResponse: status is required"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x0, (has(x0.match) && dyn(x0.match) != ''))"
      message: "spec.tls[]: match is required"
    - expression: "!has(variables.spec.tls) || variables.spec.tls == null || variables.spec.tls.all(x1, !has(x1.match) || x1.match == null || x1.match.all(x0, (has(x0.sniHosts) && dyn(x0.sniHosts) != '')))"
      message: "spec.tls[].match[]: sniHosts is required"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-virtualservices
spec:
  policyName: culvert-validate-virtualservices
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateways
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - networking.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - gateways
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(selector|selector\":[{][^{}]*|subjectAltNames|verifyCertificateHash|verifyCertificateSpki)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(selector|selector\":[{][^{}]*|subjectAltNames|verifyCertificateHash|verifyCertificateSpki)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['selector', 'servers']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['selector', 'servers'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, (x0.all(k, k in ['bind', 'defaultEndpoint', 'hosts', 'name', 'port', 'tls'])))"
      messageExpression: "'spec.servers[]: unknown field:' + (has(variables.spec.servers) ? variables.spec.servers.map(x0, (x0.filter(k, !(k in ['bind', 'defaultEndpoint', 'hosts', 'name', 'port', 'tls'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.port) || (x0.port.all(k, k in ['name', 'number', 'protocol', 'targetPort'])))"
      messageExpression: "'spec.servers[].port: unknown field:' + (has(variables.spec.servers) ? variables.spec.servers.map(x0, (has(x0.port) ? (x0.port.filter(k, !(k in ['name', 'number', 'protocol', 'targetPort'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.tls) || (x0.tls.all(k, k in ['alpnProtocols', 'caCertCredentialName', 'caCertificates', 'caCrl', 'cipherSuites', 'credentialName', 'credentialNames', 'ecdhCurves', 'httpsRedirect', 'insecureSkipVerify', 'maxProtocolVersion', 'minProtocolVersion', 'mode', 'privateKey', 'serverCertificate', 'subjectAltNames', 'tlsCertificates', 'verifyCertificateHash', 'verifyCertificateSpki'])))"
      messageExpression: "'spec.servers[].tls: unknown field:' + (has(variables.spec.servers) ? variables.spec.servers.map(x0, (has(x0.tls) ? (x0.tls.filter(k, !(k in ['alpnProtocols', 'caCertCredentialName', 'caCertificates', 'caCrl', 'cipherSuites', 'credentialName', 'credentialNames', 'ecdhCurves', 'httpsRedirect', 'insecureSkipVerify', 'maxProtocolVersion', 'minProtocolVersion', 'mode', 'privateKey', 'serverCertificate', 'subjectAltNames', 'tlsCertificates', 'verifyCertificateHash', 'verifyCertificateSpki'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x1, !has(x1.tls) || !has(x1.tls.tlsCertificates) || x1.tls.tlsCertificates == null || x1.tls.tlsCertificates.all(x0, (x0.all(k, k in ['caCertificates', 'privateKey', 'serverCertificate']))))"
      messageExpression: "'spec.servers[].tls.tlsCertificates[]: unknown field:' + (has(variables.spec.servers) ? variables.spec.servers.map(x1, (has(x1.tls) ? (has(x1.tls.tlsCertificates) ? x1.tls.tlsCertificates.map(x0, (x0.filter(k, !(k in ['caCertificates', 'privateKey', 'serverCertificate'])).map(k, ' ' + k).join())).join() : '') : '')).join() : '')"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, (has(x0.port) && dyn(x0.port) != ''))"
      message: "spec.servers[]: port is required"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, (has(x0.hosts) && dyn(x0.hosts) != ''))"
      message: "spec.servers[]: hosts is required"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.port) || (has(x0.port.number) && dyn(x0.port.number) != ''))"
      message: "spec.servers[].port: number is required"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.port) || (has(x0.port.protocol) && dyn(x0.port.protocol) != ''))"
      message: "spec.servers[].port: protocol is required"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.port) || (has(x0.port.name) && dyn(x0.port.name) != ''))"
      message: "spec.servers[].port: name is required"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.hosts) || (x0.hosts != null && x0.hosts.size() > 0))"
      message: "spec.servers[].hosts: must not be empty"
    - expression: "!has(variables.spec.servers) || variables.spec.servers == null || variables.spec.servers.all(x0, !has(x0.tls) || (['credentialName', 'credentialNames', 'tlsCertificates'].filter(k, k in x0.tls).size() <= 1))"
      message: "spec.servers[].tls: only one of credentialName, credentialNames, tlsCertificates may be set"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateways
spec:
  policyName: culvert-validate-gateways
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-requestauthentications
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - security.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - requestauthentications
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector != null)"
      message: "spec.selector: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels != null)"
      message: "spec.selector.matchLabels: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0] != null))"
      message: "spec.selector.matchLabels{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef != null)"
      message: "spec.targetRef: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs != null)"
      message: "spec.targetRefs: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || (variables.spec.jwtRules != null)"
      message: "spec.jwtRules: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.issuer) || (x0.issuer != null))"
      message: "spec.jwtRules[].issuer: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.audiences) || (x0.audiences != null))"
      message: "spec.jwtRules[].audiences: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.presence) || (x0.presence != null))"
      message: "spec.jwtRules[].presence: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.fromHeaders) || (x0.fromHeaders != null))"
      message: "spec.jwtRules[].fromHeaders: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.fromParams) || (x0.fromParams != null))"
      message: "spec.jwtRules[].fromParams: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.fromCookies) || (x0.fromCookies != null))"
      message: "spec.jwtRules[].fromCookies: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.outputClaimToHeaders) || (x0.outputClaimToHeaders != null))"
      message: "spec.jwtRules[].outputClaimToHeaders: has no value; set one or remove the key"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.outputPayloadToHeader) || (x0.outputPayloadToHeader != null))"
      message: "spec.jwtRules[].outputPayloadToHeader: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(audiences|fromCookies|fromHeaders|fromParams|issuer|jwtRules|matchLabels|matchLabels\":[{][^{}]*|outputClaimToHeaders|outputPayloadToHeader|presence|selector|targetRef|targetRefs)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(audiences|fromCookies|fromHeaders|fromParams|issuer|jwtRules|matchLabels|matchLabels\":[{][^{}]*|outputClaimToHeaders|outputPayloadToHeader|presence|selector|targetRef|targetRefs)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['jwtRules', 'selector', 'targetRef', 'targetRefs']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['jwtRules', 'selector', 'targetRef', 'targetRefs'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, (x0.all(k, k in ['audiences', 'forwardOriginalToken', 'fromCookies', 'fromHeaders', 'fromParams', 'issuer', 'jwks', 'jwksUri', 'outputClaimToHeaders', 'outputPayloadToHeader', 'presence', 'spaceDelimitedClaims', 'timeout', 'jwks_uri'])))"
      messageExpression: "'spec.jwtRules[]: unknown field:' + (has(variables.spec.jwtRules) ? variables.spec.jwtRules.map(x0, (x0.filter(k, !(k in ['audiences', 'forwardOriginalToken', 'fromCookies', 'fromHeaders', 'fromParams', 'issuer', 'jwks', 'jwksUri', 'outputClaimToHeaders', 'outputPayloadToHeader', 'presence', 'spaceDelimitedClaims', 'timeout', 'jwks_uri'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.fromHeaders) || x1.fromHeaders == null || x1.fromHeaders.all(x0, (x0.all(k, k in ['name', 'prefix']))))"
      messageExpression: "'spec.jwtRules[].fromHeaders[]: unknown field:' + (has(variables.spec.jwtRules) ? variables.spec.jwtRules.map(x1, (has(x1.fromHeaders) ? x1.fromHeaders.map(x0, (x0.filter(k, !(k in ['name', 'prefix'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.outputClaimToHeaders) || x1.outputClaimToHeaders == null || x1.outputClaimToHeaders.all(x0, (x0.all(k, k in ['claim', 'header']))))"
      messageExpression: "'spec.jwtRules[].outputClaimToHeaders[]: unknown field:' + (has(variables.spec.jwtRules) ? variables.spec.jwtRules.map(x1, (has(x1.outputClaimToHeaders) ? x1.outputClaimToHeaders.map(x0, (x0.filter(k, !(k in ['claim', 'header'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.all(k, k in ['group', 'kind', 'name', 'namespace']))"
      messageExpression: "'spec.targetRef: unknown field:' + (has(variables.spec.targetRef) ? (variables.spec.targetRef.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'namespace'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "(['selector', 'targetRef', 'targetRefs'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of selector, targetRef, targetRefs may be set"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRef) || (has(variables.spec.targetRef.name) && dyn(variables.spec.targetRef.name) != '')"
      message: "spec.targetRef: name is required"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.?group.orValue('') + '/' + variables.spec.targetRef.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass'])"
      message: "spec.targetRef: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef[?'namespace'].orValue('') == '')"
      message: "spec.targetRef: namespace must not be set"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.?group.orValue('') + '/' + x0.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']))"
      message: "spec.targetRefs[]: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0[?'namespace'].orValue('') == ''))"
      message: "spec.targetRefs[]: namespace must not be set"
    - expression: "!has(variables.spec.jwtRules) || (variables.spec.jwtRules.size() <= 4096)"
      message: "spec.jwtRules: is longer than 4096"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, (['jwks', 'jwksUri', 'jwks_uri'].filter(k, k in x0).size() <= 1))"
      message: "spec.jwtRules[]: only one of jwks, jwksUri, jwks_uri may be set"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, (has(x0.issuer) || has(x0.jwksUri) || has(x0.jwks_uri)))"
      message: "spec.jwtRules[]: issuer or jwksUri is required"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.fromHeaders) || x1.fromHeaders == null || x1.fromHeaders.all(x0, (has(x0.name) && dyn(x0.name) != '')))"
      message: "spec.jwtRules[].fromHeaders[]: name is required"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.outputClaimToHeaders) || x1.outputClaimToHeaders == null || x1.outputClaimToHeaders.all(x0, (has(x0.header) && dyn(x0.header) != '')))"
      message: "spec.jwtRules[].outputClaimToHeaders[]: header is required"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.outputClaimToHeaders) || x1.outputClaimToHeaders == null || x1.outputClaimToHeaders.all(x0, (has(x0.claim) && dyn(x0.claim) != '')))"
      message: "spec.jwtRules[].outputClaimToHeaders[]: claim is required"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.outputClaimToHeaders) || x1.outputClaimToHeaders == null || x1.outputClaimToHeaders.all(x0, !has(x0.header) || (x0.header.matches('^[-_A-Za-z0-9]+$'))))"
      message: "spec.jwtRules[].outputClaimToHeaders[].header: must be a header name"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.spaceDelimitedClaims) || (x0.spaceDelimitedClaims.size() <= 64))"
      message: "spec.jwtRules[].spaceDelimitedClaims: is longer than 64"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.jwksUri) || (x0.jwksUri.size() <= 2048 && isURL(x0.jwksUri) && url(x0.jwksUri).getScheme() in ['http', 'https']))"
      message: "spec.jwtRules[].jwksUri: must be an http or https URL"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.jwks_uri) || (x0.jwks_uri.size() <= 2048 && isURL(x0.jwks_uri) && url(x0.jwks_uri).getScheme() in ['http', 'https']))"
      message: "spec.jwtRules[].jwks_uri: must be an http or https URL"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x0, !has(x0.issuer) || (x0.issuer != null && x0.issuer.size() > 0))"
      message: "spec.jwtRules[].issuer: must not be empty"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.audiences) || x1.audiences == null || x1.audiences.all(x0, (x0 != null && x0.size() > 0)))"
      message: "spec.jwtRules[].audiences[]: must not be empty"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.fromParams) || x1.fromParams == null || x1.fromParams.all(x0, (x0 != null && x0.size() > 0)))"
      message: "spec.jwtRules[].fromParams[]: must not be empty"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.fromCookies) || x1.fromCookies == null || x1.fromCookies.all(x0, (x0 != null && x0.size() > 0)))"
      message: "spec.jwtRules[].fromCookies[]: must not be empty"
    - expression: "!has(variables.spec.jwtRules) || variables.spec.jwtRules == null || variables.spec.jwtRules.all(x1, !has(x1.spaceDelimitedClaims) || x1.spaceDelimitedClaims == null || x1.spaceDelimitedClaims.all(x0, (x0 != null && x0.size() > 0)))"
      message: "spec.jwtRules[].spaceDelimitedClaims[]: must not be empty"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-requestauthentications
spec:
  policyName: culvert-validate-requestauthentications
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-telemetries
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - telemetry.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - telemetries
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "(variables.spec.all(k, k in ['accessLogging', 'metrics', 'selector', 'targetRef', 'targetRefs', 'tracing']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['accessLogging', 'metrics', 'selector', 'targetRef', 'targetRefs', 'tracing'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.accessLogging) || variables.spec.accessLogging == null || variables.spec.accessLogging.all(x0, (x0.all(k, k in ['disabled', 'filter', 'match', 'providers'])))"
      messageExpression: "'spec.accessLogging[]: unknown field:' + (has(variables.spec.accessLogging) ? variables.spec.accessLogging.map(x0, (x0.filter(k, !(k in ['disabled', 'filter', 'match', 'providers'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.accessLogging) || variables.spec.accessLogging == null || variables.spec.accessLogging.all(x0, !has(x0.filter) || (x0.filter.all(k, k in ['expression'])))"
      messageExpression: "'spec.accessLogging[].filter: unknown field:' + (has(variables.spec.accessLogging) ? variables.spec.accessLogging.map(x0, (has(x0.filter) ? (x0.filter.filter(k, !(k in ['expression'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.accessLogging) || variables.spec.accessLogging == null || variables.spec.accessLogging.all(x0, !has(x0.match) || (x0.match.all(k, k in ['mode'])))"
      messageExpression: "'spec.accessLogging[].match: unknown field:' + (has(variables.spec.accessLogging) ? variables.spec.accessLogging.map(x0, (has(x0.match) ? (x0.match.filter(k, !(k in ['mode'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.accessLogging) || variables.spec.accessLogging == null || variables.spec.accessLogging.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (x0.all(k, k in ['name']))))"
      messageExpression: "'spec.accessLogging[].providers[]: unknown field:' + (has(variables.spec.accessLogging) ? variables.spec.accessLogging.map(x1, (has(x1.providers) ? x1.providers.map(x0, (x0.filter(k, !(k in ['name'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x0, (x0.all(k, k in ['overrides', 'providers', 'reportingInterval'])))"
      messageExpression: "'spec.metrics[]: unknown field:' + (has(variables.spec.metrics) ? variables.spec.metrics.map(x0, (x0.filter(k, !(k in ['overrides', 'providers', 'reportingInterval'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x1, !has(x1.overrides) || x1.overrides == null || x1.overrides.all(x0, (x0.all(k, k in ['disabled', 'match', 'tagOverrides']))))"
      messageExpression: "'spec.metrics[].overrides[]: unknown field:' + (has(variables.spec.metrics) ? variables.spec.metrics.map(x1, (has(x1.overrides) ? x1.overrides.map(x0, (x0.filter(k, !(k in ['disabled', 'match', 'tagOverrides'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x1, !has(x1.overrides) || x1.overrides == null || x1.overrides.all(x0, !has(x0.match) || (x0.match.all(k, k in ['customMetric', 'metric', 'mode']))))"
      messageExpression: "'spec.metrics[].overrides[].match: unknown field:' + (has(variables.spec.metrics) ? variables.spec.metrics.map(x1, (has(x1.overrides) ? x1.overrides.map(x0, (has(x0.match) ? (x0.match.filter(k, !(k in ['customMetric', 'metric', 'mode'])).map(k, ' ' + k).join()) : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x2, !has(x2.overrides) || x2.overrides == null || x2.overrides.all(x1, !has(x1.tagOverrides) || x1.tagOverrides == null || x1.tagOverrides.all(x0, (x1.tagOverrides[x0].all(k, k in ['operation', 'value'])))))"
      messageExpression: "'spec.metrics[].overrides[].tagOverrides{}: unknown field:' + (has(variables.spec.metrics) ? variables.spec.metrics.map(x2, (has(x2.overrides) ? x2.overrides.map(x1, (has(x1.tagOverrides) ? x1.tagOverrides.map(x0, (x1.tagOverrides[x0].filter(k, !(k in ['operation', 'value'])).map(k, ' ' + k).join())).join() : '')).join() : '')).join() : '')"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (x0.all(k, k in ['name']))))"
      messageExpression: "'spec.metrics[].providers[]: unknown field:' + (has(variables.spec.metrics) ? variables.spec.metrics.map(x1, (has(x1.providers) ? x1.providers.map(x0, (x0.filter(k, !(k in ['name'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.all(k, k in ['group', 'kind', 'name', 'namespace']))"
      messageExpression: "'spec.targetRef: unknown field:' + (has(variables.spec.targetRef) ? (variables.spec.targetRef.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'namespace'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.tracing) || variables.spec.tracing == null || variables.spec.tracing.all(x0, (x0.all(k, k in ['customTags', 'disableContextPropagation', 'disableSpanReporting', 'enableIstioTags', 'match', 'providers', 'randomSamplingPercentage', 'useRequestIdForTraceSampling'])))"
      messageExpression: "'spec.tracing[]: unknown field:' + (has(variables.spec.tracing) ? variables.spec.tracing.map(x0, (x0.filter(k, !(k in ['customTags', 'disableContextPropagation', 'disableSpanReporting', 'enableIstioTags', 'match', 'providers', 'randomSamplingPercentage', 'useRequestIdForTraceSampling'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.tracing) || variables.spec.tracing == null || variables.spec.tracing.all(x0, !has(x0.match) || (x0.match.all(k, k in ['mode'])))"
      messageExpression: "'spec.tracing[].match: unknown field:' + (has(variables.spec.tracing) ? variables.spec.tracing.map(x0, (has(x0.match) ? (x0.match.filter(k, !(k in ['mode'])).map(k, ' ' + k).join()) : '')).join() : '')"
    - expression: "!has(variables.spec.tracing) || variables.spec.tracing == null || variables.spec.tracing.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (x0.all(k, k in ['name']))))"
      messageExpression: "'spec.tracing[].providers[]: unknown field:' + (has(variables.spec.tracing) ? variables.spec.tracing.map(x1, (has(x1.providers) ? x1.providers.map(x0, (x0.filter(k, !(k in ['name'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "(['selector', 'targetRef', 'targetRefs'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of selector, targetRef, targetRefs may be set"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRef) || (has(variables.spec.targetRef.name) && dyn(variables.spec.targetRef.name) != '')"
      message: "spec.targetRef: name is required"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.?group.orValue('') + '/' + variables.spec.targetRef.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass'])"
      message: "spec.targetRef: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef[?'namespace'].orValue('') == '')"
      message: "spec.targetRef: namespace must not be set"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.?group.orValue('') + '/' + x0.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']))"
      message: "spec.targetRefs[]: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0[?'namespace'].orValue('') == ''))"
      message: "spec.targetRefs[]: namespace must not be set"
    - expression: "!has(variables.spec.accessLogging) || variables.spec.accessLogging == null || variables.spec.accessLogging.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (has(x0.name) && dyn(x0.name) != '')))"
      message: "spec.accessLogging[].providers[]: name is required"
    - expression: "!has(variables.spec.metrics) || variables.spec.metrics == null || variables.spec.metrics.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (has(x0.name) && dyn(x0.name) != '')))"
      message: "spec.metrics[].providers[]: name is required"
    - expression: "!has(variables.spec.tracing) || variables.spec.tracing == null || variables.spec.tracing.all(x1, !has(x1.providers) || x1.providers == null || x1.providers.all(x0, (has(x0.name) && dyn(x0.name) != '')))"
      message: "spec.tracing[].providers[]: name is required"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-telemetries
spec:
  policyName: culvert-validate-telemetries
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-wasmplugins
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - extensions.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - wasmplugins
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector != null)"
      message: "spec.selector: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels != null)"
      message: "spec.selector.matchLabels: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0] != null))"
      message: "spec.selector.matchLabels{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef != null)"
      message: "spec.targetRef: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs != null)"
      message: "spec.targetRefs: has no value; set one or remove the key"
    - expression: "!has(variables.spec.sha256) || (variables.spec.sha256 != null)"
      message: "spec.sha256: has no value; set one or remove the key"
    - expression: "!has(variables.spec.type) || (variables.spec.type != null)"
      message: "spec.type: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|selector|sha256|targetRef|targetRefs|type)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|selector|sha256|targetRef|targetRefs|type)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['failStrategy', 'imagePullPolicy', 'imagePullSecret', 'match', 'phase', 'pluginConfig', 'pluginName', 'priority', 'selector', 'sha256', 'targetRef', 'targetRefs', 'type', 'url', 'verificationKey', 'vmConfig']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['failStrategy', 'imagePullPolicy', 'imagePullSecret', 'match', 'phase', 'pluginConfig', 'pluginName', 'priority', 'selector', 'sha256', 'targetRef', 'targetRefs', 'type', 'url', 'verificationKey', 'vmConfig'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.match) || variables.spec.match == null || variables.spec.match.all(x0, (x0.all(k, k in ['mode', 'ports'])))"
      messageExpression: "'spec.match[]: unknown field:' + (has(variables.spec.match) ? variables.spec.match.map(x0, (x0.filter(k, !(k in ['mode', 'ports'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.match) || variables.spec.match == null || variables.spec.match.all(x1, !has(x1.ports) || x1.ports == null || x1.ports.all(x0, (x0.all(k, k in ['number']))))"
      messageExpression: "'spec.match[].ports[]: unknown field:' + (has(variables.spec.match) ? variables.spec.match.map(x1, (has(x1.ports) ? x1.ports.map(x0, (x0.filter(k, !(k in ['number'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.all(k, k in ['group', 'kind', 'name', 'namespace']))"
      messageExpression: "'spec.targetRef: unknown field:' + (has(variables.spec.targetRef) ? (variables.spec.targetRef.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'namespace'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "(['selector', 'targetRef', 'targetRefs'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of selector, targetRef, targetRefs may be set"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRef) || (has(variables.spec.targetRef.name) && dyn(variables.spec.targetRef.name) != '')"
      message: "spec.targetRef: name is required"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef.?group.orValue('') + '/' + variables.spec.targetRef.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass'])"
      message: "spec.targetRef: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRef) || (variables.spec.targetRef[?'namespace'].orValue('') == '')"
      message: "spec.targetRef: namespace must not be set"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.?group.orValue('') + '/' + x0.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']))"
      message: "spec.targetRefs[]: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0[?'namespace'].orValue('') == ''))"
      message: "spec.targetRefs[]: namespace must not be set"
    - expression: "(has(variables.spec.url) && dyn(variables.spec.url) != '')"
      message: "spec: url is required"
    - expression: "!has(variables.spec.url) || (!variables.spec.url.contains('://') || variables.spec.url.matches('^(file|https?|oci)://'))"
      message: "spec.url: the scheme must be file, http, https or oci"
    - expression: "!has(variables.spec.sha256) || (variables.spec.sha256.matches('^([a-f0-9]{64})?$'))"
      message: "spec.sha256: must be 64 lower case hexadecimal digits"
    - expression: "!has(variables.spec.pluginName) || (variables.spec.pluginName.size() <= 256)"
      message: "spec.pluginName: is longer than 256"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-wasmplugins
spec:
  policyName: culvert-validate-wasmplugins
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-trafficextensions
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - extensions.istio.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - trafficextensions
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector != null)"
      message: "spec.selector: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels != null)"
      message: "spec.selector.matchLabels: has no value; set one or remove the key"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0] != null))"
      message: "spec.selector.matchLabels{}: has no value; set one or remove the key"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs != null)"
      message: "spec.targetRefs: has no value; set one or remove the key"
    - expression: "!has(variables.spec.wasm) || (variables.spec.wasm != null)"
      message: "spec.wasm: has no value; set one or remove the key"
    - expression: "!has(variables.spec.wasm) || !has(variables.spec.wasm.sha256) || (variables.spec.wasm.sha256 != null)"
      message: "spec.wasm.sha256: has no value; set one or remove the key"
    - expression: "!has(variables.spec.wasm) || !has(variables.spec.wasm.type) || (variables.spec.wasm.type != null)"
      message: "spec.wasm.type: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|selector|sha256|targetRefs|type|wasm)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(matchLabels|matchLabels\":[{][^{}]*|selector|sha256|targetRefs|type|wasm)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['lua', 'match', 'phase', 'priority', 'selector', 'targetRefs', 'wasm']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['lua', 'match', 'phase', 'priority', 'selector', 'targetRefs', 'wasm'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.lua) || (variables.spec.lua.all(k, k in ['inlineCode']))"
      messageExpression: "'spec.lua: unknown field:' + (has(variables.spec.lua) ? (variables.spec.lua.filter(k, !(k in ['inlineCode'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.match) || variables.spec.match == null || variables.spec.match.all(x0, (x0.all(k, k in ['mode', 'ports'])))"
      messageExpression: "'spec.match[]: unknown field:' + (has(variables.spec.match) ? variables.spec.match.map(x0, (x0.filter(k, !(k in ['mode', 'ports'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.match) || variables.spec.match == null || variables.spec.match.all(x1, !has(x1.ports) || x1.ports == null || x1.ports.all(x0, (x0.all(k, k in ['number']))))"
      messageExpression: "'spec.match[].ports[]: unknown field:' + (has(variables.spec.match) ? variables.spec.match.map(x1, (has(x1.ports) ? x1.ports.map(x0, (x0.filter(k, !(k in ['number'])).map(k, ' ' + k).join())).join() : '')).join() : '')"
    - expression: "!has(variables.spec.selector) || (variables.spec.selector.all(k, k in ['matchLabels']))"
      messageExpression: "'spec.selector: unknown field:' + (has(variables.spec.selector) ? (variables.spec.selector.filter(k, !(k in ['matchLabels'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'namespace'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'namespace'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.wasm) || (variables.spec.wasm.all(k, k in ['failStrategy', 'imagePullPolicy', 'imagePullSecret', 'pluginConfig', 'pluginName', 'sha256', 'type', 'url', 'verificationKey', 'vmConfig']))"
      messageExpression: "'spec.wasm: unknown field:' + (has(variables.spec.wasm) ? (variables.spec.wasm.filter(k, !(k in ['failStrategy', 'imagePullPolicy', 'imagePullSecret', 'pluginConfig', 'pluginName', 'sha256', 'type', 'url', 'verificationKey', 'vmConfig'])).map(k, ' ' + k).join()) : '')"
    - expression: "(['selector', 'targetRefs'].filter(k, k in variables.spec).size() <= 1)"
      message: "spec: only one of selector, targetRefs may be set"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || (variables.spec.selector.matchLabels.all(k, k != '' && !k.contains('*') && !variables.spec.selector.matchLabels[k].contains('*')))"
      message: "spec.selector.matchLabels: a label must not be empty or hold a wildcard"
    - expression: "!has(variables.spec.selector) || !has(variables.spec.selector.matchLabels) || variables.spec.selector.matchLabels == null || variables.spec.selector.matchLabels.all(x0, (variables.spec.selector.matchLabels[x0].size() <= 63))"
      message: "spec.selector.matchLabels{}: is longer than 63"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.?group.orValue('') + '/' + x0.?kind.orValue('') in ['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', 'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']))"
      message: "spec.targetRefs[]: group and kind must name a Service, ServiceEntry, Gateway or GatewayClass"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0[?'namespace'].orValue('') == ''))"
      message: "spec.targetRefs[]: namespace must not be set"
    - expression: "(has(variables.spec.wasm) != has(variables.spec.lua))"
      message: "spec: exactly one of wasm and lua must be set"
    - expression: "!has(variables.spec.lua) || (has(variables.spec.lua.inlineCode) && dyn(variables.spec.lua.inlineCode) != '')"
      message: "spec.lua: inlineCode is required"
    - expression: "!has(variables.spec.wasm) || (has(variables.spec.wasm.url) && dyn(variables.spec.wasm.url) != '')"
      message: "spec.wasm: url is required"
    - expression: "!has(variables.spec.wasm) || !has(variables.spec.wasm.url) || (!variables.spec.wasm.url.contains('://') || variables.spec.wasm.url.matches('^(file|https?|oci)://'))"
      message: "spec.wasm.url: the scheme must be file, http, https or oci"
    - expression: "!has(variables.spec.wasm) || !has(variables.spec.wasm.sha256) || (variables.spec.wasm.sha256.matches('^([a-f0-9]{64})?$'))"
      message: "spec.wasm.sha256: must be 64 lower case hexadecimal digits"
    - expression: "!has(variables.spec.wasm) || !has(variables.spec.wasm.pluginName) || (variables.spec.wasm.pluginName.size() <= 256)"
      message: "spec.wasm.pluginName: is longer than 256"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-trafficextensions
spec:
  policyName: culvert-validate-trafficextensions
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-gatewaypolicies
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - culvert.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - gatewaypolicies
  validations:
    - expression: "dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).size() == 0"
      messageExpression: "'unknown top-level field: ' + dyn(object).filter(k, k != 'spec' && !(k in ['apiVersion', 'kind', 'metadata', 'status'])).join(' ')"
    - expression: "!has(variables.spec.clientAddresses) || (variables.spec.clientAddresses != null)"
      message: "spec.clientAddresses: has no value; set one or remove the key"
    - expression: "!has(variables.spec.clientAddresses) || !has(variables.spec.clientAddresses.allow) || (variables.spec.clientAddresses.allow != null)"
      message: "spec.clientAddresses.allow: has no value; set one or remove the key"
    - expression: "!has(variables.spec.clientAddresses) || !has(variables.spec.clientAddresses.deny) || (variables.spec.clientAddresses.deny != null)"
      message: "spec.clientAddresses.deny: has no value; set one or remove the key"
    - expression: "!has(variables.spec.clientCertificates) || (variables.spec.clientCertificates != null)"
      message: "spec.clientCertificates: has no value; set one or remove the key"
    - expression: "!has(variables.spec.requestBody) || (variables.spec.requestBody != null)"
      message: "spec.requestBody: has no value; set one or remove the key"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(allow|clientAddresses|clientCertificates|deny|requestBody)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(allow|clientAddresses|clientCertificates|deny|requestBody)\":null').find('[^,{]*$')"
    - expression: "(variables.spec.all(k, k in ['clientAddresses', 'clientCertificates', 'compression', 'errorPages', 'requestBody', 'requestId', 'targetRefs']))"
      messageExpression: "'spec: unknown field:' + (variables.spec.filter(k, !(k in ['clientAddresses', 'clientCertificates', 'compression', 'errorPages', 'requestBody', 'requestId', 'targetRefs'])).map(k, ' ' + k).join())"
    - expression: "!has(variables.spec.clientAddresses) || (variables.spec.clientAddresses.all(k, k in ['allow', 'deny']))"
      messageExpression: "'spec.clientAddresses: unknown field:' + (has(variables.spec.clientAddresses) ? (variables.spec.clientAddresses.filter(k, !(k in ['allow', 'deny'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.clientCertificates) || (variables.spec.clientCertificates.all(k, k in ['crlSecrets']))"
      messageExpression: "'spec.clientCertificates: unknown field:' + (has(variables.spec.clientCertificates) ? (variables.spec.clientCertificates.filter(k, !(k in ['crlSecrets'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.compression) || (variables.spec.compression.all(k, k in ['algorithms', 'contentTypes', 'minSize']))"
      messageExpression: "'spec.compression: unknown field:' + (has(variables.spec.compression) ? (variables.spec.compression.filter(k, !(k in ['algorithms', 'contentTypes', 'minSize'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.errorPages) || variables.spec.errorPages == null || variables.spec.errorPages.all(x0, (x0.all(k, k in ['body', 'contentType', 'source', 'statusCodes'])))"
      messageExpression: "'spec.errorPages[]: unknown field:' + (has(variables.spec.errorPages) ? variables.spec.errorPages.map(x0, (x0.filter(k, !(k in ['body', 'contentType', 'source', 'statusCodes'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.requestBody) || (variables.spec.requestBody.all(k, k in ['maxSize']))"
      messageExpression: "'spec.requestBody: unknown field:' + (has(variables.spec.requestBody) ? (variables.spec.requestBody.filter(k, !(k in ['maxSize'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.requestId) || (variables.spec.requestId.all(k, k in ['keep']))"
      messageExpression: "'spec.requestId: unknown field:' + (has(variables.spec.requestId) ? (variables.spec.requestId.filter(k, !(k in ['keep'])).map(k, ' ' + k).join()) : '')"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.all(k, k in ['group', 'kind', 'name', 'sectionName'])))"
      messageExpression: "'spec.targetRefs[]: unknown field:' + (has(variables.spec.targetRefs) ? variables.spec.targetRefs.map(x0, (x0.filter(k, !(k in ['group', 'kind', 'name', 'sectionName'])).map(k, ' ' + k).join())).join() : '')"
    - expression: "!has(variables.spec.clientAddresses) || !has(variables.spec.clientAddresses.allow) || variables.spec.clientAddresses.allow == null || variables.spec.clientAddresses.allow.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))"
      message: "spec.clientAddresses.allow[]: must be an IP address or a CIDR block"
    - expression: "!has(variables.spec.clientAddresses) || !has(variables.spec.clientAddresses.deny) || variables.spec.clientAddresses.deny == null || variables.spec.clientAddresses.deny.all(x0, (x0.matches('^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$')))"
      message: "spec.clientAddresses.deny[]: must be an IP address or a CIDR block"
    - expression: "(has(variables.spec.targetRefs) && dyn(variables.spec.targetRefs) != '')"
      message: "spec: targetRefs is required"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs != null && variables.spec.targetRefs.size() > 0)"
      message: "spec.targetRefs: must not be empty"
    - expression: "!has(variables.spec.targetRefs) || (variables.spec.targetRefs.size() <= 16)"
      message: "spec.targetRefs: is longer than 16"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.group) && dyn(x0.group) != ''))"
      message: "spec.targetRefs[]: group is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.kind) && dyn(x0.kind) != ''))"
      message: "spec.targetRefs[]: kind is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (has(x0.name) && dyn(x0.name) != ''))"
      message: "spec.targetRefs[]: name is required"
    - expression: "!has(variables.spec.targetRefs) || variables.spec.targetRefs == null || variables.spec.targetRefs.all(x0, (x0.group + '/' + x0.kind in ['gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/ListenerSet', 'gateway.networking.k8s.io/HTTPRoute', 'gateway.networking.k8s.io/GRPCRoute', 'networking.istio.io/Gateway', 'networking.istio.io/VirtualService', 'networking.k8s.io/Ingress', 'apps/Deployment']))"
      message: "spec.targetRefs[]: group and kind must name a Gateway, ListenerSet, HTTPRoute, GRPCRoute, VirtualService, Ingress or Deployment"
    - expression: "!has(variables.spec.clientAddresses) || !has(variables.spec.clientAddresses.allow) || (variables.spec.clientAddresses.allow != null && variables.spec.clientAddresses.allow.size() > 0)"
      message: "spec.clientAddresses.allow: must not be empty"
    - expression: "!has(variables.spec.clientCertificates) || (has(variables.spec.clientCertificates.crlSecrets) && dyn(variables.spec.clientCertificates.crlSecrets) != '')"
      message: "spec.clientCertificates: crlSecrets is required"
    - expression: "!has(variables.spec.clientCertificates) || !has(variables.spec.clientCertificates.crlSecrets) || (variables.spec.clientCertificates.crlSecrets != null && variables.spec.clientCertificates.crlSecrets.size() > 0)"
      message: "spec.clientCertificates.crlSecrets: must not be empty"
    - expression: "!has(variables.spec.requestBody) || (has(variables.spec.requestBody.maxSize) && dyn(variables.spec.requestBody.maxSize) != '')"
      message: "spec.requestBody: maxSize is required"
    - expression: "!has(variables.spec.requestBody) || !has(variables.spec.requestBody.maxSize) || (string(variables.spec.requestBody.maxSize).matches('^[0-9]+([.][0-9]+)?([kMGT]|[KMGT]i)?$'))"
      message: "spec.requestBody.maxSize: must be a number of bytes, such as 10Mi"
    - expression: "!has(variables.spec.compression) || !has(variables.spec.compression.minSize) || (string(variables.spec.compression.minSize).matches('^[0-9]+([.][0-9]+)?([kMGT]|[KMGT]i)?$'))"
      message: "spec.compression.minSize: must be a number of bytes, such as 1Ki"
    - expression: "!has(variables.spec.errorPages) || variables.spec.errorPages == null || variables.spec.errorPages.all(x0, (has(x0.statusCodes) && dyn(x0.statusCodes) != ''))"
      message: "spec.errorPages[]: statusCodes is required"
    - expression: "!has(variables.spec.errorPages) || variables.spec.errorPages == null || variables.spec.errorPages.all(x1, !has(x1.statusCodes) || x1.statusCodes == null || x1.statusCodes.all(x0, (string(x0).matches('^[45]([0-9][0-9]|xx)$'))))"
      message: "spec.errorPages[].statusCodes[]: must be a status from 400 to 599, 4xx or 5xx"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-gatewaypolicies
spec:
  policyName: culvert-validate-gatewaypolicies
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-gateways
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - gateway.networking.k8s.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - gateways
  validations:
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(default|frontend|matchExpressions|matchLabels|matchLabels\":[{][^{}]*|options\":[{][^{}]*|perPort|validation)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(default|frontend|matchExpressions|matchLabels|matchLabels\":[{][^{}]*|options\":[{][^{}]*|perPort|validation)\":null').find('[^,{]*$')"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(hostname|options|tls)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') || !dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('MUTUAL\"|\"frontend\":[{]') && (oldObject == null || !dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('MUTUAL\"|\"frontend\":[{]'))"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(hostname|options|tls)\":null').find('[^,{]*$')"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-gateways
spec:
  policyName: culvert-validate-gateway-api-gateways
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-listenersets
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - gateway.networking.k8s.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - listenersets
  validations:
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(default|frontend|matchExpressions|matchLabels|matchLabels\":[{][^{}]*|options\":[{][^{}]*|perPort|validation)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(default|frontend|matchExpressions|matchLabels|matchLabels\":[{][^{}]*|options\":[{][^{}]*|perPort|validation)\":null').find('[^,{]*$')"
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(hostname|options|tls)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') || !dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('MUTUAL\"|\"frontend\":[{]') && (oldObject == null || !dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('MUTUAL\"|\"frontend\":[{]'))"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(hostname|options|tls)\":null').find('[^,{]*$')"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-listenersets
spec:
  policyName: culvert-validate-gateway-api-listenersets
  validationActions:
    - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-referencegrants
spec:
  failurePolicy: Fail
  matchConditions:
    - expression: "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, !(k in ['apiVersion', 'kind', 'metadata', 'status']) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
      name: changes-content
  matchConstraints:
    resourceRules:
      - apiGroups:
          - gateway.networking.k8s.io
        apiVersions:
          - "*"
        operations:
          - CREATE
          - UPDATE
        resources:
          - referencegrants
  validations:
    - expression: "!dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').matches('\"spec\":.*\"(name)\":null') || oldObject != null && dyn(oldObject).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('') == dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('')"
      messageExpression: "'spec: a key has no value; set one or remove the key: ' + dyn(object).metadata.?annotations[?'kubectl.kubernetes.io/last-applied-configuration'].orValue('').find('\"spec\":.*\"(name)\":null').find('[^,{]*$')"
  variables:
    - expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
      name: spec
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app: istiod
  name: culvert-validate-gateway-api-referencegrants
spec:
  policyName: culvert-validate-gateway-api-referencegrants
  validationActions:
    - Deny
