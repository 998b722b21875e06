# shellcheck shell=bash
# Installs the tools of CI and the long runs. Source this file in the root of the repository.

# shellcheck source=deploy/release/prepare.sh
. deploy/release/prepare.sh

# These runs take long enough to repay full optimisation. Unlike "off" in Cargo.toml, "false" lets
# rustc optimise across the codegen units of a crate.
export CARGO_PROFILE_DEV_LTO=false

python_client_needs=(urllib3==2.8.1 aiohttp==3.14.5)

# extract_optional PACKAGE FILE OPTION: copies one program from a package into $kvs_tools,
# if it runs with OPTION. Installing the package could start a server, and CI's result must
# not depend on another version that happens to be on the PATH.
extract_optional() {
    local package=$1 file=$2 option=$3 work
    if [[ -x $kvs_tools/bin/${file##*/} ]] || ! may_use_apt; then return 0; fi
    update_package_lists
    prepare_say "extracting ${file##*/} from the $package package"
    work=$(mktemp -d)
    (
        cd "$work" && timeout 600 apt-get download "$package" && dpkg -x ./*.deb . &&
            "./$file" "$option" && mkdir -p "$kvs_tools/bin" && cp "$file" "$kvs_tools/bin/"
    ) >/dev/null 2>&1 </dev/null || prepare_say "cannot extract ${file##*/}; continuing"
    rm -rf "$work"
}

prepare_ci_tools() {
    prepare_rust_components
    export PATH="$kvs_tools/bin:$PATH:/usr/sbin:/sbin"
    install_optional nftables nft
    install_optional iproute2 ip
    install_optional chromium-headless-shell chromium-headless-shell
    install_optional chromium chromium-headless-shell chromium chromium-browser google-chrome
    install_optional golang-go go
    prepare_node
    python3 -c 'import ensurepip' 2>/dev/null || install_optional python3-venv
    extract_optional shellcheck usr/bin/shellcheck --version
    extract_optional prometheus usr/bin/promtool --version
    extract_optional nginx usr/sbin/nginx -v
    extract_optional caddy usr/bin/caddy version
    prepare_schemathesis
    prepare_pytest
    prepare_typescript
    prepare_clients
}

# Debian's Node.js is too old for the JavaScript client and ESLint.
prepare_node() {
    local major=26 have
    have=$(node -p 'parseInt(process.versions.node)' 2>/dev/null) || have=0
    if ((have >= major || !prepare_install)); then return 0; fi
    prepare_say "installing Node.js $major"
    if conda_create "$kvs_tools/node" "nodejs=$major" 2>/dev/null; then
        mkdir -p "$kvs_tools/bin" && ln -sf ../node/bin/{node,npm} "$kvs_tools/bin/"
        hash -r
    else
        prepare_say "continuing without Node.js $major; install it, or micromamba"
    fi
}

# prepare_venv NAME PACKAGE...: installs Python packages into $kvs_tools, unless they are there
# already. CI skips the phases that need it if this fails.
prepare_venv() {
    local dir="$kvs_tools/$1"
    if grep -qsxF "${*:2}" "$dir/complete"; then return 0; fi
    if ((!prepare_install)) || ! command -v python3 >/dev/null; then return 0; fi
    prepare_say "installing $1"
    {
        python3 -m venv "$dir" && timeout 300 "$dir/bin/pip" install --quiet "${@:2}" &&
            echo "${*:2}" >"$dir/complete"
    } >/dev/null 2>&1 </dev/null || {
        rm -rf "$dir"
        prepare_say "continuing without $1"
    }
}

# prepare_npm DIR PACKAGE VERSION: installs an npm package into DIR, unless that version is there.
prepare_npm() {
    if grep -qsF "\"version\": \"$3\"" "$1/node_modules/$2/package.json"; then return 0; fi
    if ((!prepare_install)); then return 0; fi
    prepare_say "installing $2"
    timeout 300 npm install --silent --ignore-scripts --save-exact --prefix "$1" "$2@$3" \
        >/dev/null 2>&1 </dev/null || {
        rm -rf "$1/node_modules"
        prepare_say "continuing without $2"
    }
}

# actionlint checks the GitHub workflows. Debian 12 has no package of it.
prepare_actionlint() {
    local dir="$kvs_tools/actionlint" version=1.7.12
    if [[ $(actionlint -version 2>/dev/null) == *"$version"* ]] || ((!prepare_install)); then return 0; fi
    prepare_say "installing actionlint"
    if conda_create "$dir" "actionlint==$version" 2>/dev/null; then
        mkdir -p "$kvs_tools/bin" && ln -sf ../actionlint/bin/actionlint "$kvs_tools/bin/"
    else
        prepare_say "continuing without actionlint"
    fi
}

# The tools that only .ci/lint needs. mypy finds the Python client's dependencies beside ruff.
prepare_linters() {
    local dir="$kvs_tools/eslint"
    install_optional git git
    prepare_venv ruff ruff==0.17.8 "${python_client_needs[@]}"
    prepare_npm "$dir" eslint 10.17.0
    prepare_npm "$dir" @eslint/js 10.0.1
    prepare_npm "$dir" globals 17.16.0
    prepare_npm "$dir" prettier 3.10.3
}

# Puts the stores that the `peers` benchmark compares kvs with on the PATH.
prepare_peers() {
    local dir="$kvs_tools/peers" packages=(consul==1.7.3 valkey-server==9.1.0)
    export PATH="$dir-testing:$dir/bin:$PATH"
    if ((!prepare_install)); then return 0; fi
    if ! grep -qsxF "${packages[*]}" "$dir/complete"; then
        prepare_say "installing ${packages[*]}"
        if conda_create "$dir" "${packages[@]}"; then
            echo "${packages[*]}" >"$dir/complete"
        else
            prepare_say "continuing without them; they need micromamba"
        fi
    fi
    if [[ ! -x $dir-testing/etcd || ! -x $dir-testing/nats-server ]]; then
        extract_from_testing "$dir-testing" || prepare_say "continuing without etcd and NATS"
    fi
}

# extract_from_testing DIR: conda-forge and Debian 12 have no current etcd or NATS, so this takes the
# packages of Debian testing from the system's mirror, without adding that to the system's sources.
# Their versions change over time, and the benchmark prints them.
extract_from_testing() (
    may_use_apt || exit
    update_package_lists
    prepare_say "extracting etcd and NATS from the packages of Debian testing"
    scratch=$(mktemp -d) && cd "$scratch" || exit
    trap 'rm -rf "$scratch"' EXIT
    # shellcheck disable=SC2016 # apt expands this.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror testing main" >s.list
    mkdir -p lists/partial
    apt=(timeout 600 apt-get -qq -o Dir::Etc::sourcelist="$PWD/s.list" -o Dir::Etc::sourceparts=-)
    apt+=(-o Dir::State::lists="$PWD/lists" -o Dir::Cache="$PWD")
    "${apt[@]}" update && "${apt[@]}" download etcd-server nats-server &&
        dpkg -x etcd-server*.deb . && dpkg -x nats-server*.deb . &&
        install -D -t "$1" usr/bin/etcd usr/sbin/nats-server
)

# TypeScript checks the page's JavaScript against its JSDoc.
prepare_typescript() { prepare_npm "$kvs_tools/typescript" typescript 7.1.2; }

# schemathesis tests the API against its OpenAPI document.
prepare_schemathesis() { prepare_venv schemathesis schemathesis==4.32.5; }

# pytest tests the page and the programs for Consul. Playwright drives the system's Chromium, and
# axe-core checks the page's accessibility.
prepare_pytest() {
    local dir="$kvs_tools/pytest"
    prepare_venv pytest pytest==9.2.0 pytest-xdist==3.9.0 pytest-timeout==2.4.0 \
        playwright==1.66.1 py-consul==1.9.0
    if [[ -d $dir ]]; then prepare_npm "$dir" axe-core 4.14.2; fi
}

# The clients' tests check types with mypy and tsc. They install the Python client from these wheels,
# so that they need no network.
prepare_clients() {
    local dir="$kvs_tools/wheels" wheels=(flit_core==4.2.0 "${python_client_needs[@]}" gunicorn==27.0.1)
    wheels+=(fastapi==0.171.0 uvicorn==0.59.1)
    install_optional uwsgi-plugin-python3 uwsgi_python3
    prepare_venv mypy mypy==2.5.0
    prepare_npm "$kvs_tools/node-types" @types/node 26.6.13
    # These are the oldest versions that the Python client supports.
    if [[ ! -x $kvs_tools/python3.9/bin/python ]] && ((prepare_install)); then
        conda_create "$kvs_tools/python3.9" python=3.9 aiohttp=3.12 urllib3=2 || true
    fi
    if grep -qsxF "${wheels[*]}" "$dir/complete" || ((!prepare_install)); then return 0; fi
    prepare_say "downloading ${wheels[*]}"
    rm -rf "$dir"
    if timeout 300 "$kvs_tools/pytest/bin/pip" download --quiet --dest "$dir" "${wheels[@]}" \
        >/dev/null 2>&1 </dev/null; then
        echo "${wheels[*]}" >"$dir/complete"
    else
        prepare_say "continuing without them"
    fi
}

prepare_rust_components() {
    local missing=()
    (cd "$kvs_root" && cargo fmt --version) >/dev/null 2>&1 || missing+=(rustfmt)
    (cd "$kvs_root" && cargo clippy --version) >/dev/null 2>&1 || missing+=(clippy)
    ((${#missing[@]} > 0)) || return 0
    if ! command -v rustup >/dev/null; then
        prepare_stop "missing: ${missing[*]}; this toolchain is not managed by rustup, so install them with \
its package manager, or install Rust from https://rustup.rs"
    fi
    ((prepare_install)) || prepare_stop "missing: ${missing[*]}" "rustup component add ${missing[*]}"
    prepare_say "installing ${missing[*]}"
    (cd "$kvs_root" && rustup component add "${missing[@]}") ||
        prepare_stop "rustup component add failed; see above" "rustup component add ${missing[*]}"
}
