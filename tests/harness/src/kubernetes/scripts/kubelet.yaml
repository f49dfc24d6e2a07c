apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# An emulated node would take long to make a key. The API server does not check the name.
tlsCertFile: tls.crt
tlsPrivateKeyFile: tls.key
resolvConf: ""

# The machine is not the node's own.
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
makeIPTablesUtilChains: false
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100

# Less work for emulated processors.
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []

# The kubelet notices only this often that a mounted volume has grown.
syncFrequency: 15s
