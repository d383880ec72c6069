//! The examples and the list of labels at the end of a command's help and man page.

use super::command::Command;
use skep_model::labels::{self, Label, Scope};

/// One command line each. A test parses them with the commands' own flag tables.
pub(crate) const EXAMPLES: &str = "\
skep run -d --name web -p 8080:80 --restart unless-stopped nginx
skep run --rm -it --device /dev/ttyUSB0 debian bash
skep exec -it web sh
skep ps -a --filter status=exited
skep logs -f --tail 100 web
skep inspect -f {{.State.Status}} web
skep cp web:/etc/nginx/nginx.conf .
skep images
skep load -i web.tar
skep save -o web.tar web:1
skep pull --platform linux/arm64 nginx:1.27
skep push registry.lan/team/web:2
skep login -u ann registry.lan
skep image prefetch web:3
skep card --from raspios-lite.img.xz --provision fleet/member -o member.img
skep sites init shops --url https://site:PASSWORD@files.example/shops --upload https://owner:PASSWORD@files.example/shops
skep sites add shops berlin --set URL=https://a.example --secret token=token.txt --label ring=test
skep sites add shops --from sites.csv
skep sites set shops berlin URL=https://b.example
skep sites set shops --all PORT=8080 --waves ring=test,100%
skep sites release shops --waves ring=test,10%,100% --soak 1h --max-failures 2
skep sites release shops shop.7.skep
skep sites run shops berlin -- service logs --tail 100 shop_web
skep sites run shops --filter label=ring=test --wait -- compose restart web
skep sites rollback shops --release --dry-run
skep sites run --withdraw shops berlin
skep sites ls shops --filter trouble=true --filter state!=silent
skep sites ls shops berlin --doctor
skep sites release shops os.3.skep --waves ring=test,100%
skep os ls
skep os fetch pi1 os
skep os apply os
skep bundle create --os os -o os.3.skep
skep node shell pi1
skep node shell pi1 journalctl -n 50 -u NetworkManager
skep node poweroff --all
skep use shop
skep use ssh://pi@raspberrypi.local
skep status
skep status --wait 5m
skep doctor
skep up
skep down
skep stack history shop
skep stack rollback shop
skep stack rollback --with-data shop
skep volume points shop_db
skep node reboot board2
skep compose history
skep compose rollback
skep compose rollback --with-data
skep compose rollback 20270101-153530-c8b4
skep compose stop web
skep compose start web
skep compose restart web
skep compose build web
skep compose config
skep compose watch
skep fleet status --wait 5m shop
skep fleet member shop/member
skep node blink --for 2m pi2
skep access recover shop /media/ann/bootfs
skep access import shop/admin.access
skep access create ann --role operator -o ann.access
skep proxy shop.sock
skep network create -d overlay --attachable front
skep volume create -o type=nfs -o o=addr=nas.local -o device=:/export/data data
skep volume export shop_db -o shop_db.tar
skep volume import --node pi2 shop_db shop_db.tar
skep swarm init --advertise-addr 192.168.1.20
skep swarm init --restore swarm.backup
skep swarm backup --with-volumes --with-images -o site.backup
skep backup schedule /mnt/usb/skep
skep backup schedule --passphrase-file passphrase https://USER:PASSWORD@nas.lan/skep
skep backup schedule --at 01:00 --keep daily=14,monthly=12
skep backup ls /mnt/usb/skep shop_data/photos
skep backup extract /mnt/usb/skep#1.4 shop_data/photos/cat.jpg
skep backup restore /mnt/usb/skep
skep backup create
skep backup create -o site.backup
skep backup ls site.backup
skep backup verify site.backup
skep backup extract -o files site.backup shop_db
skep backup restore site.backup
skep backup restore --force site.backup shop
skep swarm join-token worker
skep swarm join-token --expires 48h --uses 10 worker
skep swarm join --token SWMTKN-1-... 192.168.1.20:2377
skep swarm update --autopilot 3
skep swarm upgrade skep_1.1.0_arm64.tar.gz skep_1.1.0_armhf.tar.gz
skep ui
skep ui --listen 0.0.0.0:8443 --tls-cert desk.pem --tls-key desk.key
skep node ls
skep node update --availability drain board2
skep node promote board2 board3
skep service create --name web --replicas 3 -p 8080:80 nginx
skep service create --name zigbee -l skep.devices=/dev/ttyUSB0 zigbee:1
skep service create -d --name backup --mode replicated-job -l skep.schedule=@daily backup:1
skep service update --image web:2 --update-order start-first web
skep service update --label-add skep.autoscale.max=6 --label-add skep.autoscale.cpu=60 web
skep service scale web=5
skep service ps --no-trunc web
skep service logs -f web
skep service rollback web
skep secret create db-password password.txt
skep config create app app.conf
skep compose up -d
skep compose up -d --build web
skep compose up -d --dry-run
skep compose down
skep compose ps -a
skep compose logs -f --tail 100 web
skep compose exec -T db pg_dump shop > shop.sql
skep compose run --rm web migrate
skep compose pull db
skep compose cp web:/etc/nginx/nginx.conf .
skep compose scale worker=3
skep stack deploy -c stack.yml shop
skep stack config -c stack.yml -c production.yml
skep bundle create stack.yml -o shop.skep --platform linux/arm64
skep bundle deploy shop.skep
skep fleet init shop --managers 3 --bundle shop.skep
skep completion bash > /etc/bash_completion.d/skep
skep completion zsh > /usr/local/share/zsh/site-functions/_skep
skep completion fish > ~/.config/fish/completions/skep.fish
skep man /usr/local/share/man/man1";

/// Returns the labels that a command sets.
fn labels_of(command: &Command) -> impl Iterator<Item = &'static Label> {
    let scope = match command.names[0] {
        "service create" | "service update" => Some(Scope::Service),
        "secret create" | "config create" => Some(Scope::File),
        "node update" => Some(Scope::Node),
        _ => None,
    };
    scope.into_iter().flat_map(labels::of)
}

/// Returns the titles and texts of the sections that a command has.
pub(crate) fn sections(command: &Command) -> Vec<(&'static str, String)> {
    let is_for_command = |line: &&str| {
        let mut names = command.names.iter();
        names.any(|name| format!("{line} ").starts_with(&format!("skep {name} ")))
    };
    let examples: Vec<&str> = EXAMPLES.lines().filter(is_for_command).collect();
    let labels = labels_of(command)
        .map(|label| format!("{:32}{}\n", label.example(), label.help))
        .collect();
    let mut sections = vec![("Labels", labels), ("Examples", examples.join("\n"))];
    sections.retain(|(_, text)| !text.is_empty());
    sections
}

/// Returns the name of each label that a command sets, up to the equals sign, and its description.
pub(crate) fn label_names(command: &Command) -> Vec<(String, String)> {
    let name = |label: &Label| {
        if label.name.ends_with('.') {
            label.name.to_owned()
        } else {
            format!("{}=", label.name)
        }
    };
    let labels = labels_of(command);
    labels.map(|it| (name(it), it.help.to_owned())).collect()
}
