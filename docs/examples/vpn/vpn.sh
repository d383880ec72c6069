#!/bin/sh
# Keeps a WireGuard interface up on the board for as long as it runs.
set -eu

interface=wg-site
remove_interface() { ip link delete "$interface" 2>/dev/null || true; }
remove_interface
trap remove_interface EXIT
trap 'exit 0' TERM

# wireguard-go serves a kernel without the module.
ip link add "$interface" type wireguard 2>/dev/null || wireguard-go "$interface"
wg setconf "$interface" /run/secrets/wireguard
ip address add "${ADDRESS:?give the site a value VPN_ADDRESS}" dev "$interface"
ip link set "$interface" mtu 1420 up
echo "The tunnel is up at $ADDRESS."
while sleep 3600 & wait $!; do :; done
