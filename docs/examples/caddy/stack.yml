# Caddy as the edge router: skep stack deploy -c stack.yml edge
#
# It runs on every node with the label edge=true, and serves the routes (skep.route) of the
# services on the network edge. See docs/catalog.md.
services:
  router:
    image: caddy:2-alpine
    # Caddy 2.6 reloads on no signal, so a shell turns HUP into `caddy reload`. It tries again
    # because Caddy may still be starting.
    command:
      - sh
      - -c
      - |
        file=/etc/caddy/Caddyfile
        trap 'for try in 1 2 3 4 5; do caddy reload --config $$file && break; sleep 1; done' HUP
        caddy run --config $$file &
        caddy=$$!
        trap 'kill $$caddy' TERM
        while kill -0 $$caddy 2>/dev/null; do wait $$caddy; done
    # A reload replaces Caddy's socket. This moves waiting connections to the new one (Linux 5.14).
    sysctls:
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

networks:
  edge:
    name: edge
    driver: overlay
