//! Installs the Python and JavaScript clients outside the checkout, and runs their own tests
//! against this node. The tutorial installs them from their folders.

pub(crate) mod shell;

use self::shell::{HAS_NODE_JS, HAS_PYTHON, require, run};
use super::bench::Bench;

const PYTHON_SUITE: &str = "PYTHONPATH=$PWD/site python3 -m unittest -v";
const JAVASCRIPT_SUITE: &str = "node inbox.test.mjs\nnode client.test.mjs\nnode state.test.mjs";

async fn with_python_wheel() -> Bench {
    let bench = Bench::new();
    require(&bench, HAS_PYTHON).await;

    let install = r#"
        python3 -m pip wheel -q --no-deps -w dist "$SRC/node/ipc/python"
        python3 -m pip install -q --target site dist/opus_ipc-*.whl
        test -f site/opus/py.typed
        cp "$SRC"/node/ipc/python/tests/*.py ."#;
    run(&bench, install).await;
    bench
}

#[tokio::test]
#[ignore = "needs pip"]
async fn python_wheel_passes_its_tests() {
    run(&with_python_wheel().await, PYTHON_SUITE).await;
}

#[tokio::test]
#[ignore = "needs pip"]
async fn python_client_installs_from_a_git_url() {
    let bench = Bench::new();
    require(&bench, HAS_PYTHON).await;

    // A repository of its own holds the files as they are now, committed or not.
    let script = r#"
        unset "${!GIT_@}"
        mkdir -p repo/node/ipc
        cp -r "$SRC/node/ipc/python" repo/node/ipc
        git -C repo init -q
        git -C repo add .
        git -C repo -c user.name=test -c user.email=test -c commit.gpgsign=false commit -qm test
        python3 -m pip install -q --target site "git+file://$PWD/repo#subdirectory=node/ipc/python"
        cp "$SRC"/node/ipc/python/tests/*.py .
        PYTHONPATH=$PWD/site python3 -m unittest test_client.Asyncio"#;
    run(&bench, script).await;
}

async fn with_javascript_package() -> Bench {
    let bench = Bench::new();
    require(&bench, HAS_NODE_JS).await;

    let install = r#"
        echo '{}' > package.json
        npm pack "$SRC/node/ipc/js"
        npm install --no-audit --no-fund ./opus-ipc-*.tgz
        test -f node_modules/opus-ipc/index.d.ts
        node -e 'require("opus-ipc").connect.call'
        cp "$SRC"/node/ipc/js/test/* ."#;
    run(&bench, install).await;
    bench
}

#[tokio::test]
#[ignore = "needs npm"]
async fn javascript_package_passes_its_tests() {
    run(&with_javascript_package().await, JAVASCRIPT_SUITE).await;
}
