"""The `whoami` command, which shows the user that the other commands act as."""

from ...text.json_bytes import as_json
from ..global_options import Context, client_command

NO_LOGIN_NOTICE = "not logged in; to act as a user, set PEERNODE_PASSWORD_FILE to a file with its password"


@client_command("whoami")
def whoami(context: Context) -> None:
    """Show the user that you are logged in as, and its grants.

    All commands log in with the password in the file that PEERNODE_PASSWORD_FILE names. Without a password or a
    user's ticket, the user is `default`, and has the rights that access to the socket gives.

    \b
    peernode whoami
    peernode whoami --json
    """
    with context.connect() as node:
        identity = node.call("auth.whoami")
    if context.output.is_json:
        for grant in identity["grants"]:
            grant.update(as_json("prefix", grant.pop("prefix")))
        context.output.document(identity)
        return
    print(identity["user"], *(f"  {grant['text']}" for grant in identity["grants"]), sep="\n")
    if identity["user"] == "default":
        context.output.notice(NO_LOGIN_NOTICE)


COMMANDS = {"whoami": whoami}
