# HAProxy as the edge router: skep stack deploy -c stack.yml edge
#
# It runs on every node with the label edge=true, and serves the routes (skep.route) of the
# services on the network edge. See docs/catalog.md.
services:
  router:
    image: haproxy:lts-alpine
    command: [haproxy, -W, -db, -f, /usr/local/etc/haproxy/haproxy.cfg]
    configs:
      - source: router
        target: /usr/local/etc/haproxy/haproxy.cfg
    networks: [edge]
    ports:
      - {mode: host, published: 80, target: 8080}
    deploy:
      mode: global
      labels:
        skep.reload: USR2
      placement:
        constraints: [node.labels.edge == true]

configs:
  router:
    file: haproxy.cfg.tmpl
    template_driver: catalog

networks:
  edge:
    name: edge
    driver: overlay
