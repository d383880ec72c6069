# The project with which the manual of 0.5.0 uses the other files here, in a directory `backup`.
name: shop
x-skep-site: [REPOSITORY, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY]

services:
  till:
    image: busybox
    command: [httpd, -f, -p, "8000", -h, /data]
    init: true
    restart: always
    ports: ["8000:8000"]
    volumes: ["sales:/data"]
    depends_on:
      restore: {condition: service_completed_successfully}
  restore:
    extends: {file: backup/site.yaml, service: restore}
    volumes: ["sales:/backup/files/volumes/shop_sales"]
  nightly:
    extends: {file: backup/site.yaml, service: nightly}
    depends_on:
      restore: {condition: service_completed_successfully}

volumes:
  sales:
  staging:

secrets:
  passphrase: {file: passphrase}
