#!/bin/sh
# Backs up, prunes, and checks that the repository has all its files: nightly-backup.sh STAR
# star-backup.service runs it, and describes its variables. It fails if any step does.
set -fu
star="${1:?the program star}"
: "${STAR_REPO:?must name the repository}"
keep="${BACKUP_KEEP---keep-daily 7 --keep-weekly 4 --keep-monthly 6}"

# The timer repeats a missed run at the boot, when the servers may still be loading their journals.
while [ "$(cut -d . -f 1 /proc/uptime)" -lt 1800 ] && ! "$star" status > /dev/null; do
    sleep 10
done

code=0
"$star" backup || code=1
# A full repository needs the prune most. That is safe after a failure, because only a complete run displaces a complete one.
if [ -n "$keep" ]; then
    # shellcheck disable=SC2086 # These are several flags.
    "$star" repo prune $keep || code=1
fi
"$star" repo verify --quick || code=1
exit "$code"
