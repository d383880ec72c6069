# Connects a site to a WireGuard server while its value VPN is 1. docs/guides/repair-a-site.md has the steps.
services:
  vpn:
    build:
      dockerfile_inline: |
        FROM alpine:3.22
        RUN apk add --no-cache wireguard-go wireguard-tools-wg
    entrypoint: [sh, /vpn.sh]
    restart: always
    network_mode: host
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    environment:
      ADDRESS: ${VPN_ADDRESS:-}
    secrets: [wireguard]
    volumes:
      - ./vpn.sh:/vpn.sh:ro
    deploy:
      replicas: ${VPN:-0}
      placement:
        constraints: [node.role==manager]

secrets:
  # This empty configuration serves the sites that have none of their own.
  wireguard:
    file: ./unused.conf
