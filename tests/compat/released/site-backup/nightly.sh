#!/bin/sh
# Sends one backup of the fleet to restic. It fails unless that backup is complete.
# shellcheck disable=SC3040 # The image's shell is BusyBox's, which has pipefail.
set -eu -o pipefail

# restic stores only what has changed if it gets plain files, so the backup is unpacked first.
files=/backup/files
remove_files() { rm -rf "$files"; }
remove_files
trap remove_files EXIT
# If there is a repository, the first error has the reason, such as a wrong passphrase.
error=$(restic cat config 2>&1) || restic init || { echo "$error"; exit 1; }

result=complete
flags=${BACKUP_FLAGS:-"--with-volumes --with-images"}
# shellcheck disable=SC2086 # The variable has several flags.
skep swarm backup $flags --passphrase-file "$RESTIC_PASSWORD_FILE" -o - |
    skep backup extract --passphrase-file "$RESTIC_PASSWORD_FILE" -o "$files" - ||
    result=partial
# While one board is off, the data of the others is still worth keeping.
[ -f "$files/index.json" ]

# A power cut leaves a lock of the night before.
restic unlock
restic backup --host skep --tag "$result" "$files"
# A backup of emptied volumes must not replace a good one of the same day.
restic forget --keep-within 7d --keep-daily 7 --keep-weekly 4 --group-by tags --prune
[ "$result" = complete ]
