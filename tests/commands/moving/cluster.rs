//! Follows `docs/guide/docker.md`, and lets a host die between its two moves.

use std::fs;

use support::computers::Computers;
use support::registry::Image;

use crate::manual::{Page, Step};

/// Each connection adds a row, and gets the number of rows and their sum.
const DOCKERFILE: &str = r#"FROM postgres:17
ENV PGHOST=db PGUSER=postgres
ENTRYPOINT []
CMD trap exit INT; nc -ll -p 80 -e psql -qAt -c "insert into orders select max(id) + 1 from orders" -c "select count(*), sum(id) from orders" & wait
"#;
const FIRST_ROWS: u64 = 10_000;

#[test]
fn postgresql_and_a_built_image_move_to_three_hosts_survive_a_loss_and_return() {
    let (page, computers) =
        (Page::read("docs/guide/docker.md"), Computers::cluster(&["host-a", "host-b", "host-c"], 3));
    let run = |command: &str| computers.run("host-a", &format!("cd ~/shop; {command}"));
    let follow = |step: &Step| step.has_printed(&run(&step.command));
    let mut rows = FIRST_ROWS;
    let mut order = || {
        rows += 1;
        // The application has no health check.
        let answer = run(
            "until answer=$(busybox nc host-a 8080 </dev/null) && [ \"$answer\" ]; do :; done 2>/dev/null; echo $answer",
        );
        assert_eq!(answer, format!("{rows}|{}\n", rows * (rows + 1) / 2));
    };
    let (folder, file) = (computers.home("host-a").join("shop"), page.blocks.iter().find(|it| it.language == "yaml"));
    fs::create_dir_all(folder.join("app")).unwrap();
    fs::write(folder.join("compose.yaml"), file.unwrap().lines.join("\n")).unwrap();
    fs::write(folder.join("app/Dockerfile"), DOCKERFILE).unwrap();
    computers.start_docker("host-a");
    computers.load_into_docker("host-a", "postgres:17", &Image::postgres());
    run("docker build --tag shop-app app; docker compose up -d --wait");
    run(&format!(
        "docker compose exec -T db psql -U postgres -c 'create table orders as select generate_series(1, {FIRST_ROWS}) id'"
    ));
    order();

    let [check, move_in, list, move_out, start] = &page.steps()[..] else { panic!("the guide has other steps") };
    [check, move_in, list].into_iter().for_each(follow);
    order();
    run("lockstep place shop-db --primary host-b");
    computers.prints("host-a", "lockstep cluster status --check", "");
    order();
    computers.crash("host-b");
    order();

    follow(move_out);
    follow(start);
    order();
}
