# Adds HTTPS on port 443: skep stack deploy -c stack.yml -c https.yml edge
#
# site.pem holds the certificate chain and then its key. To renew it, deploy again.
services:
  router:
    environment:
      TLS_PEM: /run/secrets/site.pem
    secrets: [site.pem]
    ports:
      - {mode: host, published: 443, target: 8443}

secrets:
  site.pem:
    file: site.pem
    labels:
      skep.rotate: "true"
