# Enables every feature of the chart. The tests run these values against the Azure emulator.
image: { repository: berth, tag: test, pullPolicy: IfNotPresent }
distinctHosts: true
tls: { issuer: test-ca }
secret: keys
workloadIdentity: 11111111-1111-1111-1111-111111111111
httpHosts: [berth.example]
config: |
  [azure]
  hook_secret = "file:/etc/berth/secrets/hook"
backup: { claim: backups }
hook: { enabled: true, tlsSecret: public-tls }
networkPolicy:
  clients: [{ namespaceSelector: { matchLabels: { team: iot } } }]
imagePullSecrets: [{ name: registry }]
nodeSelector: { pool: berth }
tolerations: [{ key: dedicated, operator: Exists }]
podAnnotations: { team: iot }
volumes: [{ name: scratch, emptyDir: {} }]
volumeMounts: [{ name: scratch, mountPath: /scratch }]
gateway:
  enabled: true
  hosts: [gateway.example]
  secret: keys
  workloadIdentity: 22222222-2222-2222-2222-222222222222
  # The emulator's certificate has this name. `addresses` sends it to the emulator.
  env: [{ name: AZURE_AUTHORITY_HOST, value: "https://localhost" }]
  config: |
    [policies.service]
    permissions = ["RegistryRead", "RegistryWrite", "ServiceConnect"]
    primary_key = "file:/etc/berth/secrets/service"

    [azure]
    all_at = "10.77.0.1:8443"
    addresses = { localhost = "10.77.0.1:8443" }
    authority_file = "/etc/berth/secrets/emulator-ca.pem"
    hub_credentials = { "*" = "workload-identity" }
monitoring: { podMonitor: true, rules: true, dashboard: true, labels: { release: prometheus } }
