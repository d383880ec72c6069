# Caddy as the edge router: skep stack deploy -c stack.yml edge
#
# It runs on every node with the label edge=true, and serves the routes (skep.route) of the
# services on the network edge. See docs/reference/catalog.md.
services:
  router:
    image: caddy:2.11-alpine
    # A shell turns HUP into `caddy reload`. It tries again because Caddy may still be starting.
    # If that fails, the container exits, because Caddy would send requests to stale addresses.
    command:
      - sh
      - -c
      - |
        file=/etc/caddy/Caddyfile
        reload() {
          for try in 1 2 3 4 5; do caddy reload --config $$file && return; sleep 1; done
          exit 1
        }
        trap reload HUP
        caddy run --config $$file &
        caddy=$$!
        trap 'kill $$caddy' TERM
        while kill -0 $$caddy 2>/dev/null; do wait $$caddy; done
    sysctls:
      # Close a connection whose data is not acknowledged after 25 s, instead of 15 minutes.
      net.ipv4.tcp_retries2: 6
      # A reload replaces Caddy's socket. This moves waiting connections to the new one (Linux 5.14).
      net.ipv4.tcp_migrate_req: 1
    configs:
      - source: router
        target: /etc/caddy/Caddyfile
    networks: [edge]
    ports:
      - {mode: host, published: 80, target: 8080}
    deploy:
      mode: global
      labels:
        skep.reload: HUP
      placement:
        constraints: [node.labels.edge == true]

configs:
  router:
    file: Caddyfile.tmpl
    template_driver: catalog
    labels:
      skep.rotate: "true"

networks:
  edge:
    name: edge
    driver: overlay
