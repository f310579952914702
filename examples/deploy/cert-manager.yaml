# Certificates from cert-manager, and an access file, for the nodes of kubernetes.yaml:
#
#   kubectl apply -f cert-manager.yaml
#   kubectl scale statefulset ticker --replicas=0
#   kubectl wait --for=delete pod --selector=app=ticker --timeout=2m
#   kubectl patch statefulset ticker --patch-file cert-manager-patch.yaml
#   kubectl scale statefulset ticker --replicas=3
#
# These steps stop all pods, which loses the keys in memory. A pod with a certificate cannot join pods without one, so
# the patch alone would stop its roll at the first pod. docs/reference/security.md has the rolls that need no stop.
#
# Every account that may create a Certificate in this namespace, or read its Secrets, can take on every identity.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: swimring-authority # it signs for this cluster only
spec:
  isCA: true
  commonName: swimring authority
  duration: 87600h
  secretName: swimring-authority
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never } # a new key would lock out all running nodes
  issuerRef: { kind: Issuer, name: self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: swimring
spec:
  ca: { secretName: swimring-authority }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: ticker # write one like it for each identity
spec:
  commonName: ticker
  uris: ["spiffe://cluster.local/ns/default/sa/ticker"] # exactly one
  usages: [digital signature, server auth, client auth] # a node dials and is dialled
  duration: 2160h
  renewBefore: 720h # the next handshake reads the new files; a node would warn in the last fifth of the duration
  secretName: ticker-tls
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: swimring }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: swimring-access
data:
  access.toml: |
    operators = ["ops"]

    [identities]
    ticker = "spiffe://cluster.local/ns/default/sa/ticker"
    gateway = "spiffe://cluster.local/ns/default/sa/gateway"
    ops = "spiffe://cluster.local/ops"

    [services.ticker]
    run_by = "ticker"
    allow.gateway = ["price", "prices"]
