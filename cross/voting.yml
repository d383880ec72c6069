# The sample voting app: one page takes votes, another shows the count, and
# nothing that takes votes reaches what is counted. All of it is small scripts on
# redis:sample (see cross/samples), which has redis and the tools of busybox.
# The votes and the address outlive any one of three managers. Set VOTING_ADDRESS
# to a free address in the nodes' subnet.
services:
  vote:
    image: redis:sample
    command: [sh, /serve]
    configs: [serve, {source: vote, target: /cgi}]
    networks: [front]
    ports: ["8000:80"]
    stop_signal: KILL
    deploy:
      replicas: 3
      restart_policy: {delay: 0s}
      labels: &address
        skep.address: ${VOTING_ADDRESS:-10.213.0.50}
  redis:
    image: redis:sample
    restart: always
    command: [redis-server, --protected-mode, "no"]
    networks: [front]
  worker:
    image: redis:sample
    restart: always
    command: [sh, /work]
    configs: [work]
    networks: [front, back]
    stop_signal: KILL
  db:
    image: redis:sample
    restart: always
    command: [redis-server, --protected-mode, "no", --appendonly, "yes", --appendfsync, always]
    networks: [back]
    volumes: [votes:/data]
    deploy:
      # The default of 2m waits for a board that only reboots.
      labels: {skep.reschedule-after: 10s}
  result:
    image: redis:sample
    restart: always
    command: [sh, /serve]
    configs: [serve, {source: result, target: /cgi}]
    networks: [back]
    ports: ["8080:80"]
    stop_signal: KILL
    deploy:
      labels: *address

networks: {front: {}, back: {}}

volumes:
  votes:
    driver: replicated
    driver_opts: {interval: 5s, failover: auto}

configs:
  # What a config brings cannot be run where it lies.
  serve:
    content: |
      mkdir -p /www/cgi-bin
      cp /cgi /www/cgi-bin/index.cgi
      chmod +x /www/cgi-bin/index.cgi
      exec httpd -f -p 80 -h /www
  vote:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/html\r\n\r\n'
      case $$QUERY_STRING in
      cats | dogs) redis-cli -h redis RPUSH votes "$$QUERY_STRING" >/dev/null && echo "One more for $$QUERY_STRING." ;;
      esac
      echo '<a href="/cgi-bin/index.cgi?cats">cats</a> or <a href="/cgi-bin/index.cgi?dogs">dogs</a>?'
  # A node that loses power closes no connection, hence the timeouts.
  work:
    content: |
      while :; do
          vote=$$(timeout 5 redis-cli -h redis --raw BLPOP votes 1 | tail -n 1)
          [ -z "$$vote" ] || timeout 5 redis-cli -h db INCR "$$vote"
      done
  result:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\r\n\r\n'
      for one in cats dogs; do echo "$$one: $$(redis-cli -h db --raw GET $$one)"; done
