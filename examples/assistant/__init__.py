"""A chat with a slow language model, after ``pip install -e ".[cli,web]"``.

    swimring run examples.assistant.chats:app --workers 3 --http 8000 --web examples.assistant.web:web
    pytest examples/assistant --swimring-seeds 100

Open http://localhost:8000 and ask something. Reload the page in the middle of the answer, or kill one of the three
processes: the answer goes on, and no token is lost or shown twice. A history has no limit, and outlasts a restart.

`chats.py` has the service, `web.py` the routes, and `model.py` stands in for the model.
"""
