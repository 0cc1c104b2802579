"""Pays once per ID: transfer.py URLS ID PAYER PAYEE AMOUNT. A new account starts with 100."""

import sys

import stratakv


def transfer(tx: stratakv.Transaction, payer: str, payee: str, amount: int) -> None:
    balance = int(tx.get(payer) or 100)
    if not 0 < amount <= balance:
        raise ValueError(f"cannot pay {amount} out of {balance}")
    tx.put(payer, str(balance - amount))
    tx.put(payee, str(int(tx.get(payee) or 100) + amount))


if __name__ == "__main__":
    urls, payment, payer, payee, amount = sys.argv[1:]
    stratakv.connect(urls).transact(lambda tx: transfer(tx, payer, payee, int(amount)), id=payment)
    print("paid")
