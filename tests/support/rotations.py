"""Follows "New certificates or passwords" of docs/operations/maintenance.md on a `Site`."""

import re
import shutil
import ssl

import pytest
import redis
from support.deployment import blocks, section

HEADING = "New certificates or passwords"
DEFINITION, PASSWORD_CHANGE = (block.text for block in blocks("maintenance", HEADING))


def command(beginning):
    """Return the command in the text of the steps that has this beginning."""
    (found,) = re.findall(f"`({beginning} .*?)`", section("maintenance", HEADING))
    return found


def with_each(site, commands):
    addresses = " ".join(machine.address for machine in site.servers)
    return site.client.shell(re.sub("(?<=for host in ).*(?=;)", addresses, DEFINITION) + commands)


def change_certificates(site, ports, restart_sentinels=lambda: None):
    """Do the five steps, and check that each machine has its new certificate on these ports."""

    def reload():
        # From its working folder, this path leads each server to its own machine's file.
        setting = command("each").replace("/etc/", "../../../etc/")
        assert with_each(site, setting) == "OK\n" * len(site.servers)
        restart_sentinels()

    (create,) = blocks("production", "1.")
    for number, machine in enumerate(site.servers):
        machine.shell(create.text.replace("10.0.0.1", "own-address").replace("/server.", "/next."))
        shutil.copy(machine.root / "etc/redis/next.pem", site.client.root / f"next-{number}.pem")
    site.client.shell(command("cat"))
    for machine in site.servers:
        shutil.copy(site.client.root / "etc/locks/ca.pem", machine.root / "etc/locks")
        assert machine.shell(command("openssl verify")).count(": OK\n") == 2
    reload()
    for machine in site.servers:
        machine.shell(command("cd"))
    reload()
    for number, machine in enumerate(site.servers):
        new = (site.client.root / f"next-{number}.pem").read_text()
        for port in ports:
            assert ssl.get_server_certificate((machine.address, port)) == new


def change_the_password(site, ports):
    """Change it, and check that the old one is refused on these ports of each machine."""
    lines = PASSWORD_CHANGE.splitlines(keepends=True)
    commands = [line for line in lines if len(ports) > 1 or "26379" not in line]
    assert with_each(site, "".join(commands)).endswith("changed\n")
    old, site.admin_password = site.admin_password, "new-password"
    for machine in site.servers:
        for port in ports:
            with pytest.raises(redis.AuthenticationError):
                machine.command("AUTH", "admin", old, port=port)
