# SPDX-License-Identifier: Apache-2.0
# culvert/app: the servers and the client that run in the suite's pods. Contains only one static binary.
FROM scratch
COPY e2e /e2e
USER 1000:1000
ENTRYPOINT ["/e2e", "serve"]
