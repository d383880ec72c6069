# Caddy, with a certificate for each route (skep.route) of the services on the network edge.
#
# Fill in .env, and run `skep compose up -d`. See docs/guides/https.md.
name: edge

# Another board keeps a copy of the certificates, and takes over with it.
x-skep-replicate: true

services:
  caddy:
    image: caddy:2.11-alpine
    restart: always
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
    environment:
      EMAIL: ${EMAIL:?set it in .env}
      ACME_DIRECTORY: ${ACME_DIRECTORY:?set it in .env}
    configs:
      - {source: caddyfile, target: /etc/caddy/Caddyfile}
    volumes: [certificates:/data]
    networks: [edge]
    # In this mode the address stays on Caddy's board, so no other board's failure interrupts it.
    ports:
      - {mode: host, published: 80, target: 80}
      - {mode: host, published: 443, target: 443}
    deploy:
      labels:
        skep.address: ${ADDRESS:?set it in .env}
        skep.reload: HUP
        skep.reschedule-after: 30s

configs:
  caddyfile:
    file: Caddyfile.tmpl
    template_driver: catalog

volumes:
  certificates:

networks:
  edge:
    name: edge
