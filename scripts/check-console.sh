#!/usr/bin/env bash
# Lints the console's JavaScript, and checks the types in its comments. The console itself needs no build.
set -euo pipefail
cd "$(dirname "$0")/.."

[ "$(node --print 'parseInt(process.versions.node) >= 26' 2> /dev/null)" = true ] || {
    echo "error: the console's checks need Node.js 26 or newer" >&2
    echo "hint: install it from https://nodejs.org" >&2
    exit 1
}
files=(star/admin/src/console/assets/*.js)
npx --yes @biomejs/biome@2.6.13 lint --error-on-warnings --skip=suspicious/useIterableCallbackReturn "${files[@]}"
npx --yes --package typescript@7.1.2 tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2023 --module es2022 "${files[@]}"
