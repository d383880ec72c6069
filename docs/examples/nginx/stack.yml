# nginx as the edge router: skep stack deploy -c stack.yml edge
#
# It runs on every node with the label edge=true, and serves the routes (skep.route) of the
# services on the network edge. See docs/catalog.md.
services:
  router:
    image: nginx:stable-alpine
    command: [nginx, -g, "daemon off;"]
    configs:
      - source: router
        target: /etc/nginx/nginx.conf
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
    file: nginx.conf.tmpl
    template_driver: catalog

networks:
  edge:
    name: edge
    driver: overlay
