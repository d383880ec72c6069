# The services that back a site up, and bring its data back onto a new card.
# Owners have copies of this example of 0.5.0, which must keep working.
x-restic: &restic
  image: restic/restic:0.18.0
  environment:
    RESTIC_REPOSITORY: ${REPOSITORY:?give each site a repository}
    RESTIC_PASSWORD_FILE: /run/secrets/passphrase
    RESTIC_CACHE_DIR: /backup/cache
    AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:-}
    AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:-}
    SKEP_HOST: unix:///var/run/docker.sock
    # The channel has the images.
    BACKUP_FLAGS: --with-volumes
  secrets: [passphrase]

services:
  restore:
    <<: *restic
    entrypoint: [sh, /restore.sh]
    volumes:
      - ./restore.sh:/restore.sh:ro

  nightly:
    <<: *restic
    entrypoint: [sh, /nightly.sh]
    volumes:
      - ./nightly.sh:/nightly.sh:ro
      - ${PROGRAM:-/usr/local/bin/skep}:/usr/bin/skep:ro
      - ${SOCKET:-/run/skep/skep.sock}:/var/run/docker.sock
      - staging:/backup
    deploy:
      mode: replicated-job
      placement:
        constraints: [node.role==manager]
      restart_policy:
        condition: none
      labels:
        skep.schedule: "30 3 * * *"
        # A board that is off at night makes the backup when it is on again.
        skep.schedule.catch-up: 24h
        # Without this, each backup would hold the one before it.
        skep.no-backup: /backup
        # Nothing in that volume is worth waiting for a board that is gone.
        skep.sticky: "false"
