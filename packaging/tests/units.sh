#!/usr/bin/env bash
# Checks the systemd units of an unpacked package: units.sh ROOT PROGRAM
# ROOT has lib/systemd/system, and PROGRAM is the path at which the package installs star.
set -euo pipefail
trap 'echo "error: $0:$LINENO: $BASH_COMMAND" >&2' ERR

cd "${1:?the unpacked package}/lib/systemd/system"
program="${2:?the installed path of star}"
grep -q "^ExecStart=$program serve " star@.service
grep -q "^ExecStart=$program s3 " star-s3.service
grep -qx "ExecStart=${program%/bin/star}/share/starstore/nightly-backup.sh $program" star-backup.service
grep -qx "ExecStart=$program repo verify" star-verify.service

# The gateway has the user and every restriction of the server.
restrictions() { sed -n '/^User=/p; /^CapabilityBoundingSet=/,/^$/{/^#/!p}' "$1"; }
grep -q '^CapabilityBoundingSet=$' star@.service
diff <(restrictions star@.service) <(restrictions star-s3.service)

# So have the timers' units, except that they can write to a repository. A missed run is repeated.
for unit in star-backup star-verify; do
    diff <(restrictions star@.service | sed 's|^ProtectSystem=strict$|ProtectSystem=full\nReadOnlyPaths=-/var/lib/star|; /^$/d') \
        <(restrictions "$unit.service")
    grep -qx Persistent=true "$unit.timer"
done

# A failed backup is tried again.
grep -qx OnFailure=%N-retry.timer star-backup.service
grep -qx Unit=star-backup.service star-backup-retry.timer
