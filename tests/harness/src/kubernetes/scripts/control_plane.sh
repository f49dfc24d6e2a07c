#!/bin/sh
# Prepares the network of the control plane, and writes its keys and the admin's kubeconfig here.
set -eu

# In place of kube-proxy, the API server itself listens on the address of its Service.
ip address add 10.96.0.1/32 dev lo
# For pods on different nodes. This setting belongs to the namespace.
echo 1 >/proc/sys/net/ipv4/ip_forward

certificate() {
	name=$1
	shift
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj "/CN=$name" \
		-keyout "$name.key" -out "$name.crt" "$@"
}
certificate ca
certificate tls -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
	-addext subjectAltName=IP:192.0.2.1,IP:10.96.0.1,DNS:kubernetes.default.svc

# Each token is its user's name: nothing outside of the test's network can connect.
echo admin,admin,admin,system:masters >tokens
for number in $(seq 9); do
	echo "node$number,system:node:node$number,node$number,system:nodes"
done >>tokens

cat >kubeconfig <<YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://192.0.2.1", certificate-authority: ca.crt}}]
users: [{name: test, user: {token: admin}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
YAML
