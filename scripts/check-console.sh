#!/usr/bin/env bash
# Lints the console's JavaScript, and checks the types in its comments. The console itself needs no build.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/need.sh npx
files=(star/admin/src/console/assets/*.js)
npx --yes @biomejs/biome@2.2.4 lint --error-on-warnings --skip=suspicious/useIterableCallbackReturn "${files[@]}"
npx --yes --package typescript@5.9.3 tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2023 --module es2022 "${files[@]}"
